package apptainer

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/sylabs/sif/v2/pkg/sif"

	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/lazyfs/tree"
)

// sifMetadata returns the objects that precede a SIF's partition. With them, "inspect" need not start a container.
func sifMetadata(ctx context.Context, img *image.Image, built time.Time) ([]sif.DescriptorInput, error) {
	in := inspector{table: img.Table(), layers: img.Config().LayerReader()}
	all := in.inspect(ctx, "/.singularity.d")
	all.Deffile = cmp.Or(in.read(ctx, "/.singularity.d/Singularity"), "bootstrap: localimage\nfrom: "+img.Resolved.Ref.String())
	all.Labels["org.label-schema.build-date"] = fmt.Sprintf("%s_%d_%s_%d_%d:%s",
		built.Weekday(), built.Day(), built.Month(), built.Year(), built.Hour(), built.Format("4:5_MST"))
	for _, app := range in.glob("/scif/apps", "[^.]*") {
		if len(in.glob(app, "scif")) > 0 {
			all.Apps[path.Base(app)] = in.inspect(ctx, app+"/scif")
		}
	}
	var objects []sif.DescriptorInput
	errs := []error{in.err}
	add := func(kind sif.DataType, name, content string) {
		object, err := sif.NewDescriptorInput(kind, strings.NewReader(content), sif.OptObjectName(name))
		objects, errs = append(objects, object), append(errs, err)
	}
	inspected, _ := json.Marshal(map[string]any{"type": "container", "data": map[string]any{"attributes": all}}) // only strings
	add(sif.DataDeffile, "", all.Deffile+"\n\n")
	add(sif.DataGenericJSON, "inspect-metadata.json", string(inspected))
	add(sif.DataGenericJSON, "oci-config.json", ociConfig(img.Resolved.Config))
	return objects, errors.Join(errs...)
}

// ociConfig returns the execution parameters in an image's configuration, without the empty ones.
func ociConfig(document []byte) string {
	var file struct{ Config map[string]json.RawMessage }
	if json.Unmarshal(document, &file) != nil || file.Config == nil { // an artifact has none
		return "{}"
	}
	maps.DeleteFunc(file.Config, func(_ string, value json.RawMessage) bool {
		return slices.Contains([]string{"null", "false", `""`, "[]", "{}"}, string(value))
	})
	text, _ := json.Marshal(file.Config) // it was just parsed
	return string(text)
}

// An inspection is what "apptainer inspect --all" shows of an image, or of one of its applications.
type inspection struct {
	Deffile     string                `json:"deffile,omitempty"`
	Helpfile    string                `json:"helpfile,omitempty"`
	Runscript   string                `json:"runscript,omitempty"`
	Startscript string                `json:"startscript,omitempty"`
	Test        string                `json:"test,omitempty"`
	Labels      map[string]string     `json:"labels,omitempty"`
	Environment map[string]string     `json:"environment,omitempty"` // by the script's path
	Apps        map[string]inspection `json:"apps,omitempty"`
}

// maxInspected bounds the bytes that an inspector reads.
const maxInspected = 16 << 20

// An inspector reads an image's metadata files. After the first error, all files are empty.
type inspector struct {
	table  *tree.Table
	layers func(ctx context.Context, layer int, off int64, p []byte) error
	total  int64
	err    error
}

func (in *inspector) inspect(ctx context.Context, dir string) inspection {
	found := inspection{
		Helpfile: in.read(ctx, dir+"/runscript.help"), Runscript: in.read(ctx, dir+"/runscript"),
		Startscript: in.read(ctx, dir+"/startscript"), Test: in.read(ctx, dir+"/test"),
		Environment: map[string]string{}, Apps: map[string]inspection{},
	}
	if json.Unmarshal([]byte(in.read(ctx, dir+"/labels.json")), &found.Labels) != nil || found.Labels == nil {
		found.Labels = map[string]string{}
	}
	for _, script := range append(in.glob(dir+"/env", "10-docker*.sh"), in.glob(dir+"/env", "9*-environment.sh")...) {
		found.Environment[script] = in.read(ctx, script)
	}
	return found
}

func (in *inspector) glob(dir, pattern string) (paths []string) {
	row, err := in.table.Resolve(dir, true)
	if err != nil {
		return nil
	}
	for i := range in.table.Dirents(row) {
		name := string(in.table.Dirent(row, i, tree.Presentation{}).Name)
		if ok, _ := path.Match(pattern, name); ok {
			paths = append(paths, dir+"/"+name)
		}
	}
	return paths
}

// read returns a file without its final newlines, or "" if there is none.
func (in *inspector) read(ctx context.Context, file string) string {
	row, err := in.table.Resolve(file, true)
	if err != nil || in.err != nil || !in.table.IsReg(row) {
		return ""
	}
	size := in.table.Size(row)
	if size > maxInspected-in.total {
		in.err = fmt.Errorf("%s: the image's metadata files exceed %d MiB", file, maxInspected>>20)
		return ""
	}
	in.total += size
	text := make([]byte, size)
	for off := int64(0); off < size && in.err == nil; {
		x := in.table.Extent(row, off)
		switch {
		case x.Len <= 0 || x.Len > size-off:
			in.err = tree.ErrCorrupt
		case x.Layer >= 0:
			in.err = in.layers(ctx, x.Layer, x.Offset, text[off:off+x.Len])
		}
		off += x.Len
	}
	return strings.TrimRight(string(text), "\n")
}
