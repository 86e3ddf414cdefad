package hooks

import (
	"cmp"
	"context"
	"os"
	"slices"
	"strconv"
	"strings"
)

// lookupEnv returns the last value of a variable in env.
func lookupEnv(env []string, name string) (string, bool) {
	for _, e := range slices.Backward(env) {
		if v, ok := strings.CutPrefix(e, name+"="); ok {
			return v, true
		}
	}
	return "", false
}

// ensureHome supplies HOME to a job that exports none.
func (s *step) ensureHome(ctx context.Context) {
	if s.getenv("HOME") != "" {
		return
	}
	if who, ok := accountOf(ctx, s.UID); ok {
		s.Environ = append(s.Environ, "HOME="+who.home)
	}
}

// expandHome resolves the ~/ of an image file, which shells leave alone in --image=~/app.sif. The hook's own home
// directory is not the user's.
func (s *step) expandHome(image string) string {
	archive, path, ok := strings.Cut(image, "~/")
	if !ok || archive != "" && !strings.HasSuffix(archive, "-archive:") {
		return image
	}
	s.ensureHome(context.Background())
	return archive + cmp.Or(s.getenv("HOME"), "./~") + "/" + path // the controller may not know the user
}

// withEnv runs f with more variables in this process's environment.
func withEnv(env []string, f func()) {
	set := func(env []string) {
		for _, e := range env {
			name, value, _ := strings.Cut(e, "=")
			_ = os.Setenv(name, value) // fails only for an empty name
		}
	}
	own := os.Environ()
	set(env)
	f()
	os.Clearenv()
	set(own)
}

// keptEnv returns the job's variables that the user wants to override the image's.
func (s *step) keptEnv() (env []string) {
	for _, name := range s.Options.Env {
		if v, ok := lookupEnv(s.Environ, name); ok {
			env = append(env, name+"="+v)
		}
	}
	return env
}

// adjustEnv applies the options that concern the environment.
func (c *container) adjustEnv(s *step) {
	if s.Options.Pyxis { // the image may lack the host's locale
		for _, name := range []string{"LANG", "LANGUAGE", "LC_ALL"} {
			c.directives += directive("unset", name)
		}
	}
	c.env = append(c.env, s.keptEnv()...)
	_, pytorch := lookupEnv(slices.Concat(s.Environ, c.env), "PYTORCH_VERSION")
	pytorch = pytorch && s.Options.Pyxis
	if s.Options.PyTorch != nil {
		pytorch = *s.Options.PyTorch
	}
	if pytorch && s.Tasks.Total > 0 {
		c.addPyTorchEnv(s)
	}
}

// addPyTorchEnv sets what torch.distributed's env:// initialization reads, with the values of enroot's Slurm hook.
// Except for the ranks, a value from the job or the image is kept.
func (c *container) addPyTorchEnv(s *step) {
	setDefault := func(name, value string) {
		if _, ok := lookupEnv(slices.Concat(s.Environ, c.env), name); !ok {
			c.env = append(c.env, name+"="+value)
		}
	}
	const firstPort = 61000 // above Linux's ephemeral ports
	setDefault("MASTER_ADDR", s.Tasks.FirstHost)
	setDefault("MASTER_PORT", strconv.FormatUint(firstPort+s.Tasks.JobNumber%(65536-firstPort), 10))
	setDefault("WORLD_SIZE", strconv.Itoa(s.Tasks.Total))
	if s.Tasks.Total > len(s.Hosts) {
		setDefault("OMP_NUM_THREADS", "1")
	}
	c.env = slices.DeleteFunc(c.env, func(e string) bool {
		return strings.HasPrefix(e, "RANK=") || strings.HasPrefix(e, "LOCAL_RANK=")
	})
	c.directives += directive("copy", "RANK="+s.Tasks.RankVar) + directive("copy", "LOCAL_RANK="+s.Tasks.LocalRankVar)
}
