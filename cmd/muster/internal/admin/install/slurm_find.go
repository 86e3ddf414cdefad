package install

import (
	"cmp"
	"context"
	"debug/elf"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/jobhooks/slurm"
)

// configlessConf is where slurmd keeps the configuration that it got from the controller.
const configlessConf = "/run/slurm/conf/slurm.conf"

// clusterManager is where Bright and NVIDIA Base Command Manager install Slurm, with a directory for each cluster's
// configuration.
const clusterManager = "/cm/shared/apps/slurm"

// A SlurmInstallation is the Slurm of this node. Fields are zero for what was not found.
type SlurmInstallation struct {
	Prefix  string
	Conf    string // path of slurm.conf
	Version slurm.Version
}

// FindSlurm locates Slurm. prefix and conf (slurm.conf or its directory), if not empty, override the detection.
func FindSlurm(ctx context.Context, prefix, conf string) SlurmInstallation {
	in := findSlurmFiles(prefix, conf)
	// The daemons print their version without reading the configuration; a login node has only the clients.
	for _, program := range []string{"sbin/slurmd", "sbin/slurmctld", "bin/scontrol"} {
		if in.Version == 0 && in.Prefix != "" && (program != "bin/scontrol" || in.Conf == "" || exists(in.Conf)) {
			out, _ := Run(ctx, in.Env(), filepath.Join(in.Prefix, program), "-V")
			in.Version = slurm.ParseVersion(out)
		}
	}
	return in
}

// SlurmConf returns the path of slurm.conf, which may not exist. It runs none of Slurm's programs, and so suits the
// agent, which starts before slurmd: on a configless node it also finds the copy that an earlier slurmd has left.
func SlurmConf() string {
	conf := findSlurmFiles("", "").Conf
	if conf != "" && conf != configlessConf {
		return conf
	}
	return cmp.Or(firstExisting(configlessConf, "/var/spool/slurmd/conf-cache/slurm.conf"), "/etc/slurm/slurm.conf")
}

// firstExisting returns the first of the paths that exists, or "". A pattern counts if it has exactly one match.
func firstExisting(paths ...string) string {
	for _, path := range paths {
		if exists(path) {
			return path
		}
		if matches, _ := filepath.Glob(path); len(matches) == 1 {
			return matches[0]
		}
	}
	return ""
}

func findSlurmFiles(prefix, conf string) SlurmInstallation {
	var last Slurm
	_, _ = readRecord(SlurmHooks, &last) // only a hint
	in := SlurmInstallation{Prefix: prefix, Conf: cmp.Or(conf, os.Getenv("SLURM_CONF"), last.Conf)}
	if st, err := os.Stat(in.Conf); in.Conf != "" && (err != nil && filepath.Ext(in.Conf) != ".conf" || err == nil && st.IsDir()) {
		in.Conf = filepath.Join(in.Conf, "slurm.conf")
	}
	if in.Prefix == "" {
		besideConf := strings.TrimSuffix(in.Conf, "/etc/slurm.conf")
		in.Prefix = findPrefix("scontrol", filepath.Dir(last.Site.Bin), besideConf,
			"/usr", "/usr/local", "/opt/slurm", "/opt/slurm/current", clusterManager+"/current")
	}
	etc := filepath.Join(cmp.Or(in.Prefix, "/usr"), "etc")
	if in.Conf == "" {
		in.Conf = firstExisting(etc+"/slurm.conf", etc+"/slurm/slurm.conf", "/etc/slurm/slurm.conf", configlessConf,
			clusterManager+"/etc/*/slurm.conf", clusterManager+"/var/etc/*/slurm.conf")
	}
	return in
}

// SlurmNodes returns the nodes of this cluster that are normally up. It returns nil without a readable slurm.conf, also
// if that is on a shared file system that does not respond.
func SlurmNodes() []slurm.Node {
	read := make(chan []byte, 1)
	go func() {
		conf, _ := slurm.Whole(SlurmConf(), os.ReadFile)
		read <- conf
	}()
	select {
	case conf := <-read:
		return slurm.Cluster{Conf: string(conf)}.Nodes()
	case <-time.After(2 * time.Second):
		return nil
	}
}

// Env returns the environment variables for Slurm's programs.
func (in SlurmInstallation) Env() []string {
	env := []string{"SLURM_TIME_FORMAT=%s"}
	if in.Conf != "" {
		env = append(env, "SLURM_CONF="+in.Conf)
	}
	return env
}

// Bin is the directory of Slurm's clients.
func (in SlurmInstallation) Bin() string { return filepath.Join(cmp.Or(in.Prefix, "/usr"), "bin") }

// Run runs one of Slurm's clients.
func (in SlurmInstallation) Run(ctx context.Context, client string, args ...string) (string, error) {
	return Run(ctx, in.Env(), filepath.Join(in.Bin(), client), args...)
}

// Cluster reads the configuration.
func (in SlurmInstallation) Cluster() (slurm.Cluster, error) { return in.read(os.ReadFile) }

// siteCluster reads the configuration without muster's blocks.
func (in SlurmInstallation) siteCluster(owner blockOwner) (slurm.Cluster, error) {
	return in.read(func(path string) ([]byte, error) {
		if _, err := os.Stat(path); err != nil {
			return nil, err
		}
		site, _, err := owner.read(path)
		return []byte(site), err
	})
}

func (in SlurmInstallation) read(read func(string) ([]byte, error)) (slurm.Cluster, error) {
	conf, err := slurm.Whole(in.Conf, read)
	c := slurm.Cluster{Version: in.Version, Dir: filepath.Dir(in.Conf), Conf: string(conf)}
	if err != nil {
		return c, err
	}
	// plugstack.conf may be missing, and includes patterns.
	stack, err := slurm.Whole(plugstackPath(c), func(pattern string) (all []byte, err error) {
		paths, _ := filepath.Glob(pattern)
		for _, path := range paths {
			text, e := read(path)
			all, err = slices.Concat(all, text, []byte("\n")), errors.Join(err, e)
		}
		return all, err
	})
	c.Plugstack = string(stack)
	return c, err
}

func plugstackPath(c slurm.Cluster) string {
	return c.Path(cmp.Or(c.Get("PlugStackConfig"), "plugstack.conf"))
}

// check has Slurm parse slurm.conf and load plugstack.conf, for which it needs no daemon.
func (in SlurmInstallation) check(ctx context.Context) error {
	if !exists(filepath.Join(in.Bin(), "srun")) {
		return nil
	}
	_, err := in.Run(ctx, "srun", "--usage")
	return err
}

// Running returns the output of 'scontrol show config', or "" if no controller is listening.
func (in SlurmInstallation) Running(ctx context.Context, c slurm.Cluster) (string, error) {
	port, _, _ := strings.Cut(cmp.Or(c.Get("SlurmctldPort"), "6817"), "-")
	dialer := net.Dialer{Timeout: 3 * time.Second} // scontrol itself would retry for much longer
	for _, controller := range c.Controllers() {
		if conn, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(controller.Addr, port)); err == nil {
			_ = conn.Close()
			return in.Run(ctx, "scontrol", "show", "config")
		}
	}
	return "", ctx.Err()
}

// Hostname returns the host's name without its domain.
func Hostname() string {
	name, _ := os.Hostname()
	return ShortName(name)
}

// ShortName removes the domain from a host name.
func ShortName(host string) string {
	name, _, _ := strings.Cut(host, ".")
	return name
}

// NodeNames returns the names that slurm.conf gives to this host as a compute node.
func (in SlurmInstallation) NodeNames(ctx context.Context) []string {
	if !exists(in.Conf) { // a client would wait a minute for it
		return nil
	}
	out, _ := in.Run(ctx, "scontrol", "show", "aliases")
	return strings.Fields(out)
}

// IsController reports whether this host is one of c's controllers.
func IsController(c slurm.Cluster) bool {
	return slices.ContainsFunc(c.Controllers(), func(h slurm.Controller) bool {
		return ShortName(h.Name) == Hostname() || h.Name == "localhost"
	})
}

// CheckPlugin returns an error if this Slurm would refuse to load the plug-in whose contents are given.
func (in SlurmInstallation) CheckPlugin(plugin string) error {
	f, err := elf.NewFile(strings.NewReader(plugin))
	if err != nil {
		return fmt.Errorf("the plug-in is not a shared library: %w", err)
	}
	symbols, _ := f.DynamicSymbols()
	for _, s := range symbols {
		if s.Name != "plugin_version" || int(s.Section) >= len(f.Sections) {
			continue
		}
		section := f.Sections[s.Section]
		data, _ := section.Data()
		if data = data[min(s.Value-section.Addr, uint64(len(data))):]; len(data) < 4 {
			break
		}
		if built := slurm.Version(f.ByteOrder.Uint32(data)); in.Version != 0 && built.Release() != in.Version.Release() {
			return fmt.Errorf("the plug-in was built for Slurm %s, but this node has %s", built, in.Version)
		}
		return nil
	}
	return errors.New("the plug-in has no Slurm version")
}
