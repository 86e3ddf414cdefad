package imagefile

import (
	"archive/tar"
	"bytes"
	"errors"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/sylabs/sif/v2/pkg/sif"

	"github.com/muster-hpc/muster/ztoc"
)

// rcScript has the shape of the /etc/rc in an image that enroot imported.
func rcScript(entrypoint, cmd string) string {
	return "# label value\n\nmkdir -p \"/my work\"\ncd \"/my work\" || exit\n\nif test -s /etc/rc.local; then\n . /etc/rc.local\nfi\n\n" +
		"if test $# != 0; then\n exec " + entrypoint + " \"$@\"\nelse\n exec " + entrypoint + " " + cmd + "\nfi\n"
}

func TestParseRC(t *testing.T) {
	script := []string{"/bin/sh", "/etc/rc"}
	for _, tt := range []struct {
		rc, local string
		want      Config
	}{
		{"", "", Config{Cmd: []string{"/bin/sh"}}},
		{rcScript("", "'bash'"), "# comment\n", Config{nil, nil, []string{"bash"}, "/my work"}},
		{rcScript("'/init'", ""), "", Config{nil, []string{"/init"}, nil, "/my work"}},
		{rcScript("'/init' '--'", `'it'\''s' ''`), "", Config{nil, []string{"/init", "--"}, []string{"it's", ""}, "/my work"}},
		{rcScript("", `$'a\nb'`), "", Config{nil, script, nil, "/my work"}},
		{rcScript("", "'bash'"), "ulimit -c 0\n", Config{nil, script, nil, "/my work"}},
		{"exec app\n", "", Config{Entrypoint: script}},
	} {
		if got := parseRC(tt.rc, tt.local); !reflect.DeepEqual(got, tt.want) {
			t.Errorf("%q: got %q, want %q", tt.rc, got, tt.want)
		}
	}
}

func TestParseEnvironment(t *testing.T) {
	got, err := parseEnvironment("# C=1\n  A='x y' \nnot a variable\nB=${A}=$A${UNSET}\nEMPTY=")
	if want := []string{"A=x y", "B=x y=$A", "EMPTY="}; err != nil || !slices.Equal(got, want) {
		t.Errorf("got %q, %v", got, err)
	}
	if _, err := parseEnvironment(strings.Repeat("A=x${A}${A}\n", 100)); !errors.Is(err, ztoc.ErrUnsupported) {
		t.Errorf("exponential growth: %v", err)
	}
}

func sifWith(t testing.TB, fs sif.FSType, parts ...sif.PartType) []byte {
	options := []sif.CreateOpt{sif.OptCreateDeterministic(), sif.OptCreateWithDescriptorCapacity(2)}
	for _, part := range parts {
		d, err := sif.NewDescriptorInput(sif.DataPartition, strings.NewReader("data"), sif.OptPartitionMetadata(fs, part, "arm64"))
		if err != nil {
			t.Fatal(err)
		}
		options = append(options, sif.OptCreateWithDescriptors(d))
	}
	var b sif.Buffer
	if _, err := sif.CreateContainer(&b, options...); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

func sectionOf(b []byte) *io.SectionReader {
	return io.NewSectionReader(bytes.NewReader(b), 0, int64(len(b)))
}

func TestSystemPartition(t *testing.T) {
	b := sifWith(t, sif.FsSquash, sif.PartData, sif.PartPrimSys)
	if offset, arch, err := systemPartition(sectionOf(b)); err != nil || string(b[offset:]) != "data" || arch != "arm64" {
		t.Errorf("offset %d, architecture %q, %v", offset, arch, err)
	}
	b[descriptorTableField+5] = 1
	for text, b := range map[string][]byte{
		"out of bounds": b,
		"overlay":       sifWith(t, sif.FsSquash, sif.PartPrimSys, sif.PartOverlay),
		"unencrypted":   sifWith(t, sif.FsEncryptedSquashfs, sif.PartPrimSys),
		"no primary":    sifWith(t, sif.FsSquash, sif.PartData),
	} {
		if _, _, err := OpenRoot(sectionOf(b)); err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, want %q", err, text)
		}
	}
}

func FuzzImageFile(f *testing.F) {
	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	if err := errors.Join(w.WriteHeader(&tar.Header{Name: "a", Typeflag: tar.TypeSymlink, Linkname: "a"}), w.Close()); err != nil {
		f.Fatal(err)
	}
	f.Add(archive.Bytes())
	f.Add(sifWith(f, sif.FsSquash, sif.PartPrimSys))
	f.Add([]byte(rcScript("'a'", "'b'") + "A=${B}\n"))
	f.Fuzz(func(t *testing.T, b []byte) {
		parseRC(string(b), "")
		_, envErr := parseEnvironment(string(b))
		_, _, rootErr := OpenRoot(sectionOf(b))
		a, archiveErr := OpenArchive(sectionOf(b))
		if archiveErr == nil {
			if member, err := a.Open("a"); err == nil && member.Size() > int64(len(b)) {
				t.Errorf("member of %d bytes", member.Size())
			}
		}
		for _, err := range []error{envErr, rootErr, archiveErr} {
			if err != nil && !errors.Is(err, ztoc.ErrInvalid) && !errors.Is(err, ztoc.ErrUnsupported) {
				t.Errorf("unclassified error: %v", err)
			}
		}
	})
}
