package main

import (
	"os"

	"github.com/muster-hpc/muster/agent/runtime"
	"github.com/muster-hpc/muster/cmd/muster/internal/entry"
)

func defaultProfiles() []string { return entry.DefaultProfiles() }

// entry returns the configured bind mounts, and the variables that override those of the image.
func (a *app) entry(image []string) ([]runtime.Bind, []string, error) {
	e, err := entry.Config(a.cfg.Entry).Resolve(os.Environ())
	return e.Binds, e.Env(image), err
}

func checkEntry(c *Config) error {
	if err := entry.Config(c.Entry).Check(); err != nil {
		return usage(err)
	}
	return nil
}
