package origin

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/origin/internal/conffile"
	"github.com/muster-hpc/muster/ztoc"
)

// The headers of a hosts.toml and the key of a client certificate authenticate requests as a password does. If their file is private,
// a process that can read it puts a hash of the secret into its Secrets, and an agent uses its own copy only for a request with that
// hash. Such a request is not anonymous, so what it fetches is not public, and the secret itself never leaves the node.

// filesKey is the key in Secrets of the hashes of secrets in private files, which are separated by commas. No host has this name.
const filesKey = "<files>"

// HasLogin reports whether s has a password or a token, and not only the hashes of private files.
func (s Secrets) HasLogin() bool { return len(s) > len(s.of(filesKey)) }

// isPrivate reports whether the mode of a file, or of a directory above it, keeps other users from reading it.
func isPrivate(file string) bool {
	path, err := filepath.Abs(file)
	if err == nil {
		path, err = filepath.EvalSymlinks(path)
	}
	if err != nil {
		return true
	}
	for needed := os.FileMode(0o044); path != "/"; path, needed = filepath.Dir(path), 0o011 { // a mode may exclude just the group
		if st, err := os.Stat(path); err != nil || st.Mode()&needed != needed {
			return true
		}
	}
	return false
}

// withSecrets returns h with only those secrets of private files whose hashes keep accepts.
func (h hostConfig) withSecrets(keep func(hash string) bool) hostConfig {
	hash := func(secret []byte) string { return ztoc.DigestOf(append([]byte(filesKey), secret...)).Hex() }
	if len(h.header) > 0 && isPrivate(h.file) && !keep(hash(fmt.Appendf(nil, "%q", h.header))) {
		h.header, h.withheld = nil, h.file
	}
	var clients [][2]string
	for _, pair := range h.clients {
		key, _ := conffile.Read(pair[1]) // tlsConfig reports a key that cannot be read
		switch {
		case len(key) == 0 || !isPrivate(pair[1]) || keep(hash(key)):
			clients = append(clients, pair)
		default:
			h.withheld = pair[1]
		}
	}
	h.clients = clients
	return h
}

// permitted returns h without the secrets that the client's user has not shown that they can read.
func (c *Client) permitted(h hostConfig) hostConfig {
	if !c.o.ForOthers {
		return h
	}
	shown := strings.Split(strings.Join(c.o.Shown.of(filesKey), ","), ",")
	return h.withSecrets(func(hash string) bool { return slices.Contains(shown, hash) })
}

// fileSecrets returns the hashes of the secrets in the hosts' private files that this process can read, or nil.
func fileSecrets(hosts ...hostConfig) Secrets {
	var hashes []string
	for _, h := range hosts {
		h.withSecrets(func(hash string) bool {
			hashes = append(hashes, hash)
			return true
		})
	}
	if hashes == nil {
		return nil
	}
	slices.Sort(hashes)
	return Secrets{filesKey: strings.Join(slices.Compact(hashes), ",")}
}

// withheldNote returns a suffix for the message of a refusal, which names the private file that was not used, or "".
func (h hostConfig) withheldNote() string {
	if h.withheld == "" {
		return ""
	}
	return " (the credentials in " + h.withheld + " are only for users who can read that file)"
}

// CertificateDirs lists the directories of the node that can have a secret for an image's registry, as CredentialFiles does for a
// user's files. certsDir is Options.CertsDir.
func CertificateDirs(certsDir, image string) (dirs []string) {
	ref, _ := ParseReference(image)
	if ref.Registry == "" {
		return nil
	}
	for _, root := range append(filepath.SplitList(certsDir), systemCertsDirs...) {
		for _, name := range certsDirNames(ref.Registry) {
			dirs = append(dirs, filepath.Join(root, name))
		}
	}
	return dirs
}
