package config

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/muster-hpc/muster/agent"
	"github.com/muster-hpc/muster/agent/control"
)

// check refuses values that would only fail later, far from where they were written.
func (c *Config) check() error {
	if !slices.Contains([]string{"debug", "info", "warn", "error"}, c.Log.Level) {
		return fmt.Errorf("log.level is %q: it must be debug, info, warn or error", c.Log.Level)
	}
	if !slices.Contains([]string{"auto", "text", "json"}, c.Log.Format) {
		return fmt.Errorf("log.format is %q: it must be auto, text or json", c.Log.Format)
	}
	if t := agent.Trust(c.Index.Trust); !slices.Contains([]agent.Trust{agent.TrustBuilder, agent.TrustTwo, agent.TrustSelf}, t) {
		return fmt.Errorf("index.trust is %q: it must be builder, two or self", t)
	}
	if _, err := control.ParsePull(c.Pull); err != nil {
		return fmt.Errorf("pull is %w", err)
	}
	if p, g := c.Network.Port, c.Network.GossipPort; p < 1 || p > 65535 || g < 1 || g > 65535 || p == g {
		return fmt.Errorf("network.port %d and network.gossip-port %d must be different ports from 1 to 65535", p, g)
	}
	if p := c.Policy.Command; p != "" && p[0] != '/' {
		return fmt.Errorf("policy.command is %q: it must be the absolute path of a program, without arguments", p)
	}
	for _, a := range c.Agent.Admins {
		if _, err := strconv.ParseUint(a, 10, 32); err != nil {
			return fmt.Errorf("agent.admins has %q: it must list numeric user IDs", a)
		}
	}
	for _, n := range c.Agent.RegistryNetworks {
		if _, err := ParseNetwork(n); err != nil {
			return fmt.Errorf("agent.registry-networks: %w", err)
		}
	}
	if c.Agent.BusyCPU < 1 || c.Agent.BusyCPU > 100 || c.Agent.BusyBandwidth < 4<<20 {
		return fmt.Errorf("agent.busy-cpu must be from 1 to 100, and agent.busy-bandwidth at least 4MiB")
	}
	if c.Agent.Drain < 0 || c.Agent.Spare < 0 || c.Agent.Requests < 1 || c.Cluster.Hosts < 0 {
		return fmt.Errorf("agent.requests must be positive; agent.drain, agent.spare and cluster.hosts must not be negative")
	}
	if !filepath.IsAbs(c.Hooks.Containers) {
		return fmt.Errorf("hooks.containers is %q: it must be an absolute path", c.Hooks.Containers)
	}
	if c.Hooks.Deadline <= 0 || c.Hooks.Patience <= 0 || c.Hooks.Retries < 0 || !filepath.IsAbs(c.Hooks.Jobs) {
		return fmt.Errorf("hooks.deadline and hooks.patience must be more than 0, hooks.retries not negative, hooks.jobs an absolute path")
	}
	if at := c.Mirror.Listen; at != "" {
		host, _, err := net.SplitHostPort(at)
		if ip := net.ParseIP(host); err != nil || host != "localhost" && (ip == nil || !ip.IsLoopback()) {
			return fmt.Errorf("mirror.listen is %q: it must be a loopback address with a port, such as 127.0.0.1:746", at)
		}
	}
	if c.Cores < 0 || c.Origin.Connections < 0 || c.Origin.Patience < 0 || c.Origin.ResolvePatience < 0 {
		return fmt.Errorf("cores, origin.connections, origin.patience and origin.resolve-patience must not be negative")
	}
	if k := c.Containerd; k.CredentialProviderConfig != "" && !filepath.IsAbs(k.CredentialProviderBinDir) {
		return errors.New("containerd.credential-provider-config needs an absolute path in containerd.credential-provider-bin-dir")
	}
	if n := c.Containerd.DiskLimit; n < 0 || n > 100 {
		return fmt.Errorf("containerd.disk-limit is %d: it must be a percentage", n)
	}
	if s := c.Index.SpanSize; s != 0 && (s < 64<<10 || s > 64<<20) {
		return fmt.Errorf("index.span-size is %s: it must be between 64KiB and 64MiB", s)
	}
	return c.Entry.Check()
}

// runtimes are the values of run.runtime. All mean the same: muster starts the command itself.
var runtimes = []string{"apptainer", "builtin", "bwrap", "ch-run", "crun", "runc"}

// CheckRuntime checks a value of run.runtime.
func CheckRuntime(name string) error {
	if name != "" && !slices.Contains(runtimes, name) {
		return fmt.Errorf("is %q: it must be one of %s", name, strings.Join(runtimes, ", "))
	}
	return nil
}

// mistakes lists the values that are wrong, but matter only where they are used.
func (c *Config) mistakes() []error {
	list := c.Entry.Mistakes()
	if err := CheckRuntime(c.Run.Runtime); err != nil {
		list = append(list, fmt.Errorf("run.runtime %w", err))
	}
	return list
}

// ParseNetwork reads a network (10.1.0.0/16) or an address.
func ParseNetwork(s string) (netip.Prefix, error) {
	if a, err := netip.ParseAddr(s); err == nil {
		return netip.PrefixFrom(a, a.BitLen()), nil
	}
	return netip.ParsePrefix(s)
}
