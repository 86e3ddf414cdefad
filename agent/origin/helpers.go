package origin

import (
	"context"

	"github.com/muster-hpc/muster/agent/origin/internal/credentials"
)

// UsesHelper reports whether Docker would run a program to find the calling user's credentials for ref. What it finds
// then depends on the user's PATH and on any other environment variable.
func UsesHelper(ctx context.Context, ref Reference) bool {
	conf, _ := loadRegistriesConf() // errors are logged when a repository is opened
	return credentials.UsesHelper(ctx, credentials.Query{Host: ref.Registry, Repository: ref.Repository, Helpers: conf.CredentialHelpers})
}
