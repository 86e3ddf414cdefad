package setup

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/enroll"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/install"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/peer"
)

// ErrNoCertificate means that there is no certificate to renew.
var ErrNoCertificate = errors.New("this node has no certificate yet: --token is needed ('muster agent token' creates one), or --munge")

// A Join gets this node a certificate: with a token, with MUNGE, or else by renewing the one it has.
type Join struct {
	Issuer   string
	Name     string // empty: NodeName
	Token    string
	Munge    bool
	IfNeeded bool // keep a valid certificate
}

// Run writes the node's keys to cluster.keys and returns its name.
func (j Join) Run(ctx context.Context, cfg *config.Config) (name string, err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if j.Name == "" {
		j.Name = NodeName(ctx, cfg)
	}
	var issued *peer.Issued
	switch {
	case j.IfNeeded && enroll.Enrolled(cfg.Cluster.Keys, j.Name):
		return j.Name, nil
	case j.Munge:
		issued, err = SiteRealm(ctx).Join(ctx, j.Issuer, j.Name)
	case j.Token != "":
		issued, err = peer.Join(ctx, enroll.Addr(j.Issuer), j.Name, j.Token)
	default:
		if issued, err = peer.Renew(ctx, enroll.Addr(j.Issuer), cfg.Cluster.Keys); errors.Is(err, fs.ErrNotExist) {
			err = ErrNoCertificate
		}
	}
	if err != nil {
		return "", err
	}
	return issued.Name, issued.Write(cfg.Cluster.Keys)
}

// NodeName returns the scheduler's name for this node: agent.name, else Slurm's NodeName, else the short host name.
func NodeName(ctx context.Context, cfg *config.Config) string {
	if cfg.Agent.Name != "" {
		return cfg.Agent.Name
	}
	in := install.FindSlurm(ctx, "", "")
	if names := in.NodeNames(ctx); len(names) == 1 {
		return names[0]
	}
	// A configless node has no slurm.conf until slurmd starts, which is after the agent. It keeps the name it had.
	if _, err := os.Stat(in.Conf); err != nil && in.Conf != "" {
		if id, err := peer.LoadIdentity(cfg.Cluster.Keys); err == nil {
			return id.Name()
		}
	}
	return install.Hostname()
}

// SiteRealm returns the authentication that Slurm uses, or without Slurm the default munged.
func SiteRealm(ctx context.Context) enroll.Realm { return realmOf(install.FindSlurm(ctx, "", "")) }

func realmOf(in install.SlurmInstallation) enroll.Realm {
	cluster, err := in.Cluster()
	realm := enroll.Realm{Munge: enroll.Munge{Socket: cluster.MungeSocket()}}
	usesKey := path.Base(cluster.Get("AuthType")) == "slurm"
	if err == nil && !usesKey {
		return realm
	}
	// A configless node has its key before it has a slurm.conf. A node image may get its key only at boot.
	confDir := path.Dir(cmp.Or(in.Conf, "/etc/slurm/slurm.conf"))
	for _, dir := range []string{confDir, "/etc/slurm", in.Prefix + "/etc", in.Prefix + "/etc/slurm"} {
		if key := enroll.SlurmKey(dir); key.Exists() {
			realm.SlurmKey = key
			return realm
		}
	}
	if usesKey {
		realm.SlurmKey = enroll.SlurmKey(confDir)
	}
	return realm
}

// IssuerAddr returns where the issuer should be: at cluster.issuer, or else on the scheduler's controller. It returns ""
// if neither is known.
func IssuerAddr(ctx context.Context, cfg *config.Config) string {
	if cfg.Cluster.Issuer != "" {
		return enroll.Addr(cfg.Cluster.Issuer)
	}
	if s, _ := (Options{}).findScheduler(ctx); len(s.addrs) > 0 {
		return enroll.Addr(s.addrs[0])
	}
	return ""
}
