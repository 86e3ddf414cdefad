package credentials

import (
	"context"
	"os"
	"slices"

	"github.com/muster-hpc/muster/agent/origin/internal/conffile"
)

// UsesHelper reports whether a credential helper or the shell supplies credentials for q, according to the calling
// user's default files. It runs no helper.
func UsesHelper(ctx context.Context, q Query) bool {
	q.Host = canonical(q.Host)
	if slices.ContainsFunc(q.Helpers, func(name string) bool { return name != "containers-auth.json" }) {
		return true
	}
	for _, path := range DefaultFiles(conffile.Home(""), os.Getuid()) {
		c, _ := readAuthConfig(path) // a file in another format names no helper
		if _, ok := bestMatch(c.Helpers, q); ok || c.Store != "" {
			return true
		}
	}
	text, _ := conffile.Read(enrootFile(ctx))
	for _, m := range parseNetrc(string(text)) {
		if m.expand {
			return true
		}
	}
	return false
}
