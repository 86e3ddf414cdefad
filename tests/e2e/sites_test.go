package e2e

import (
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"sync"
	"testing"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/tests/images"
	"github.com/muster-hpc/muster/tests/internal/parallelfs"
	"github.com/muster-hpc/muster/tests/registry"
)

// onNode defines "on N COMMAND...", which runs a command as node 0 or 1, with an empty cache of muster's and no indexes in the
// home directory. The node sees the shared file system at $FS0 or $FS1, and has Apptainer's directories there.
const onNode = `on() (
	fs=FS$1; fs=${!fs}; shift; own=$(mktemp -d -p $HOME)
	export MUSTER_STORE_DIR=$own/store XDG_CACHE_HOME=$own APPTAINER_CACHEDIR=${fs:-$own} APPTAINER_TMPDIR=${fs:-$own}
	"$@"
)
`

// onEachFileSystem runs a test on the imitation of each shared file system. $SERVER has the files as they really are.
func onEachFileSystem(t *testing.T, ref string, test func(*testing.T, cacheSite, *parallelfs.FS)) {
	for _, p := range parallelfs.Personalities {
		t.Run(p.Name, func(t *testing.T) {
			t.Parallel()
			shared, err := parallelfs.Imitate(2, p)
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(shared.Close)
			s := newCacheSite(t, ref)
			s.env = append(s.env, "FS0="+shared.Client(0), "FS1="+shared.Client(1), "SERVER="+shared.Source)
			test(t, s, shared)
		})
	}
}

// shellAndData makes an image with a shell, and a layer that has /data and is large enough to need an index.
func shellAndData(t *testing.T, name, mediaType string, compress func([]byte) []byte) (ref string, data images.Blob) {
	programs, err := images.Programs("/bin/dash", "/bin/cat")
	if err != nil {
		t.Fatal(err)
	}
	archive := images.Tar(images.File("bulk", string(bigBody(1, 5<<20))), images.File("data", "in the image\n"), images.File("zeros", string(make([]byte, 20<<20))))
	data = images.NewLayer(mediaType, compress(archive), archive)
	return made(t, name, images.Image{Layers: []images.Blob{images.Layer(append(programs, images.Symlink("bin/sh", "dash"))...), data}}), data
}

func TestTwoNodesConvertOnceOnEachFileSystem(t *testing.T) {
	ref, data := shellAndData(t, "sites-zstd", images.MediaLayerZstd, images.ZstdSingle)
	onEachFileSystem(t, ref, func(t *testing.T, s cacheSite, _ *parallelfs.FS) {
		// The first node's conversion lasts longer than the second one doubts a heartbeat from another clock.
		s.proxy.SetRate(data.Size / 5)
		sent := s.download(activate+onNode+`
			on 0 apptainer pull $FS0/a.sif $IMAGE & first=$!
			until test -e $SERVER/cache/blob/muster/*/1/work; do kill -0 $first; sleep 0.05; done
			on 1 apptainer pull $FS1/b.sif $IMAGE; wait $first
			cmp $SERVER/{a,b}.sif; MUSTER_APPTAINER=off apptainer exec $SERVER/b.sif cat /data; echo left: $(ls -A $SERVER)`,
			"(is written to.*){2}in the image\n.*left: a.sif b.sif cache\n")
		if n := s.proxy.Bytes(blobs(data.Digest)); n > data.Size+probeBytes {
			t.Errorf("fetched %d bytes of a layer of %d, and %d in all", n, data.Size, sent)
		}
	})
}

func TestMountFillsTheCacheOnEachFileSystem(t *testing.T) {
	onEachFileSystem(t, coreutilsImage(t), func(t *testing.T, s cacheSite, _ *parallelfs.FS) {
		s.download(activate+onNode+"on 0 "+readData, "is mounted on.*in the image")
		if sent := s.download(activate+onNode+"on 1 apptainer pull a.sif $IMAGE", "is cached as"); sent > 0 {
			t.Errorf("the second node has fetched %d bytes", sent)
		}
	})
}

func TestSharedDirectoryOnEachFileSystem(t *testing.T) {
	admin := newHost(t, 0)
	admin.must("agent", "init", admin.dir+"/keys", "--hosts", "n1")
	agent := "MUSTER_AGENT_SOCKET=" + startMonitored(t, admin.dir+"/keys", 1).dir + "/sock"
	onEachFileSystem(t, coreutilsImage(t), func(t *testing.T, s cacheSite, shared *parallelfs.FS) {
		for i := range 8 {
			file := fmt.Sprint(shared.Source, "/shard", i)
			if err := errors.Join(os.WriteFile(file, []byte("head"), 0o644), os.Truncate(file, 16<<20), shared.Archive(file)); err != nil {
				t.Fatal(err)
			}
		}
		s.download(`shared() { "$MUSTER" host-exec --shared-dirs $FS0 "$@"; }
			shared findmnt -no FSTYPE $FS0; shared head -c 4 $FS0/shard3; `+agent+` shared head -c 4 $FS0/shard3
			! cat $FS0/new 2>/dev/null; echo new >$FS1/new; shared cat $FS0/new`, "fuse.muster\n.*headheadnew\n$")
		if n := shared.Recalls(); n != 1 {
			t.Errorf("reading one archived file has recalled %d", n)
		}
	})
}

// useLocation has node 1 miss an index, which node 0 then publishes. Node 1 finds it, and publishes it again.
const useLocation = onNode + `
	at() { n=$1; shift; location=LOCATION$n; MUSTER_INDEX_LOCATION=${!location} on $n env APPTAINER_CACHEDIR=/proc/none "$MUSTER" "$@"; }
	ref=${IMAGE#docker://}
	if at 1 run --require-lazy $ref /bin/cat /data; then exit 1; fi
	at 0 index push --to-location $ref
	at 1 run --require-lazy $ref /bin/cat /data
	at 1 index push --to-location $ref
`

// pigz leaves seek points in the zeros, which Go's encoder would put into one block.
func pigz(archive []byte) []byte { return images.GzipPigz(archive, false) }

func TestLocationOnEachFileSystem(t *testing.T) {
	ref, _ := shellAndData(t, "sites-directory", images.MediaLayerGzip, pigz)
	onEachFileSystem(t, ref, func(_ *testing.T, s cacheSite, _ *parallelfs.FS) {
		s.download("LOCATION0=$FS0/indexes LOCATION1=$FS1/indexes\n"+useLocation+
			"touch $FS1/indexes/*; at 0 index prune --older-than 0s; rmdir $SERVER/indexes", "in the image.*and the startup profile.*: 2\n")
	})
}

func TestLocationInEachRegistry(t *testing.T) {
	ref, _ := shellAndData(t, "sites-registry", images.MediaLayerGzip, pigz)
	for _, p := range registry.Personalities() {
		t.Run(p.Name, func(t *testing.T) {
			t.Parallel()
			hosted, err := registry.Imitate(t.TempDir(), p)
			if err == nil && p.NeedsRepository {
				err = hosted.Create("indexes")
			}
			if err != nil {
				t.Fatal(err)
			}
			hosted.ImmutableTags.Store(true)
			proxy, err := registry.StartProxy(hosted)
			if err != nil {
				t.Fatal(err)
			}
			defer proxy.Close()
			login := fmt.Sprintf(`echo '{"auths":{%[1]q:{"auth":%[2]q}}}' >config.json; export DOCKER_CONFIG=$PWD LOCATION{0,1}=%[1]s/indexes;`,
				proxy.Addr, base64.StdEncoding.EncodeToString([]byte("user:"+hosted.Password())))
			newCacheSite(t, ref).download(login+useLocation, "in the image.*and the startup profile")
			if n := hosted.Manifests("indexes"); n != 2 && p != registry.GHCR { // which neither protects nor deletes a replaced one
				t.Errorf("%d manifests for one index and one profile", n)
			}
		})
	}
}

// TestTwoMountsPullIntoOneDirectory covers two clients that have the same host name, but do not see each other's locks.
func TestTwoMountsPullIntoOneDirectory(t *testing.T) {
	ref, data := shellAndData(t, "sites-one-name", images.MediaLayerZstd, images.ZstdSingle)
	onEachFileSystem(t, ref, func(t *testing.T, s cacheSite, _ *parallelfs.FS) {
		s.proxy.SetRate(data.Size / 3)
		s.download(activate+onNode+`
			on 0 apptainer pull --disable-cache $FS0/a.sif $IMAGE & first=$!
			until compgen -G "$SERVER/muster-convert*/*" >/dev/null; do kill -0 $first; sleep 0.05; done
			on 1 apptainer pull --disable-cache $FS1/b.sif $IMAGE; wait $first`, "(is written to.*){2}")
	})
}

func TestConcurrentPushesToLayoutWithoutFlock(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	source := layout(t, "empty-layers")
	for _, p := range []parallelfs.Personality{parallelfs.Lustre, parallelfs.DVS} {
		shared, err := parallelfs.Imitate(2, p)
		must(err)
		defer shared.Close()
		c, err := origin.New(origin.Options{})
		must(errors.Join(err, os.CopyFS(shared.Source, os.DirFS(source))))
		defer c.Close()
		open := func(dir string) origin.Repository {
			ref, err := origin.ParseReference("oci:" + dir)
			must(err)
			repo, err := c.Repository(ref)
			must(err)
			return repo
		}
		server := open(shared.Source)
		before, err := server.Tags(t.Context())
		must(err)
		var pushes sync.WaitGroup
		errs := make([]error, 8)
		for i := range errs {
			repo, index := open(shared.Client(i%2)), fmt.Appendf(nil, `{"schemaVersion":2,"manifests":[],"annotations":{"n":"%d"}}`, i)
			pushes.Go(func() {
				_, errs[i] = repo.PushManifest(t.Context(), "application/vnd.oci.image.index.v1+json", index, fmt.Sprint("tag", i))
			})
		}
		pushes.Wait()
		after, err := server.Tags(t.Context())
		must(errors.Join(append(errs, err)...))
		if len(after) != len(before)+len(errs) {
			t.Errorf("%s: the layout has the tags %v", p.Name, after)
		}
	}
}
