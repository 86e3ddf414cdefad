package soak

import (
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/tests/cluster/lab"
)

func (s *site) writeDirectory(im *image) {
	dir := s.ref(im)
	for _, f := range slices.Concat(im.layers()...) {
		path := filepath.Join(dir, f.path)
		s.must(os.MkdirAll(filepath.Dir(path), 0o755))
		s.must(os.WriteFile(path, f.content(), 0o644))
	}
	if im.owner != nil {
		s.must(os.Chown(dir, im.owner.uid, im.owner.uid))
		s.must(os.Chmod(dir, 0o700))
	}
}

// changeMetadata gives the files of all directories a new change time, as a nightly script does.
func (in *injector) changeMetadata(_ *lab.Host, r *rand.Rand) string {
	commands := []string{"chmod -R u+w .", "chgrp -R 0 .", "find . -exec touch -a {} +"}
	command := commands[r.IntN(len(commands))]
	args := strings.Fields(command)
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir = filepath.Join(in.Dir, "shared")
	in.must(cmd.Run())
	return command
}
