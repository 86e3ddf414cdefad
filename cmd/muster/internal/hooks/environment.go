package hooks

import (
	"cmp"
	"context"
	"os"
	"strings"
)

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
