package main

import (
	"github.com/muster-hpc/muster/cmd/muster/internal/entry"
)

func defaultProfiles() []string { return entry.DefaultProfiles() }

func checkEntry(c *Config) error {
	if err := entry.Config(c.Entry).Check(); err != nil {
		return usage(err)
	}
	return nil
}
