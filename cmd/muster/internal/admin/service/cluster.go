package service

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/muster-hpc/muster/configs"
	"github.com/muster-hpc/muster/peer"
)

// ClusterFiles are the paths that InitCluster wrote.
type ClusterFiles struct {
	CA     string   `json:"ca"`
	Hosts  []string `json:"hosts"` // one key directory per node
	Config string   `json:"config"`
}

// InitCluster issues keys for nodes under dir. It creates the CA and a sample configuration unless they exist.
func InitCluster(dir string, nodes []string, lifetime time.Duration) (ClusterFiles, error) {
	files := ClusterFiles{CA: filepath.Join(dir, "ca"), Config: filepath.Join(dir, "agent.yaml")}
	if _, err := os.Stat(filepath.Join(files.CA, peer.CAKeyFile)); errors.Is(err, fs.ErrNotExist) {
		if err := peer.Init(files.CA); err != nil {
			return files, err
		}
	}
	for _, node := range nodes {
		keys, err := peer.Issue(files.CA, node, nil, lifetime)
		if err != nil {
			return files, err
		}
		to := filepath.Join(dir, "hosts", node)
		if err := keys.Write(to); err != nil {
			return files, err
		}
		files.Hosts = append(files.Hosts, to)
	}
	f, err := os.OpenFile(files.Config, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
	if errors.Is(err, fs.ErrExist) {
		return files, nil
	}
	if err != nil {
		return files, err
	}
	_, err = f.Write(configs.Agent)
	return files, errors.Join(err, f.Close())
}
