package peer

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"math/big"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/google/renameio/v2"

	"github.com/muster-hpc/muster/internal/revocation"
)

// An Issued is what one host needs to be part of the cluster. It goes to the host over a channel that keeps Key secret.
type Issued struct {
	Name                  string
	CA, Cert, Key, Gossip []byte // contents of CAFile, HostFile, KeyFile and GossipFile
}

// Init makes a cluster's trust in dir: the CA, and the first gossip key. dir belongs on the admin's host, not on compute nodes. It
// fails when there is a CA already. The CA lives for ten years.
func Init(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if _, err := os.Lstat(filepath.Join(dir, CAKeyFile)); err == nil {
		return fmt.Errorf("%s: %w", filepath.Join(dir, CAKeyFile), os.ErrExist)
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	serial, err := newSerial()
	if err != nil {
		return err
	}
	now := time.Now()
	template := &x509.Certificate{
		SerialNumber:          serial,
		Subject:               pkix.Name{CommonName: fmt.Sprintf("muster cluster %x", serial.Bytes()[:4])},
		NotBefore:             now.Add(-skew),
		NotAfter:              now.AddDate(10, 0, 0),
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true,
		KeyUsage:              x509.KeyUsageCertSign,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	gossip, err := NewGossipKey()
	if err != nil {
		return err
	}
	return writeAll(dir, []file{
		{CAKeyFile, pemOf("PRIVATE KEY", der), 0o600},
		{GossipFile, []byte(gossip + "\n"), 0o600},
		{CAFile, pemOf("CERTIFICATE", cert), 0o644},
	})
}

// skew is how far clocks of hosts may be apart: certificates begin that much earlier.
const skew = revocation.Backdating

// Issue makes a key and certificate for a host, with the CA in dir. name is the scheduler's node name; addresses are for tools that
// look at them, muster itself checks the name only. life is the time until it must be issued again.
func Issue(dir, name string, addresses []netip.Addr, life time.Duration) (*Issued, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	if name == issuerName {
		return nil, fmt.Errorf("invalid or reserved node name %s", name)
	}
	cert, ca, err := sign(dir, name, key.Public(), addresses, life)
	if err != nil {
		return nil, err
	}
	gossip, err := os.ReadFile(filepath.Join(dir, GossipFile))
	if err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	return &Issued{Name: name, CA: ca, Gossip: gossip, Cert: pemOf("CERTIFICATE", cert), Key: pemOf("PRIVATE KEY", der)}, nil
}

// sign makes a certificate for a host's key, with the CA in dir, whose certificates come too.
func sign(dir, name string, key any, addresses []netip.Addr, life time.Duration) (cert, ca []byte, err error) {
	if err := checkName(name); err != nil {
		return nil, nil, err
	}
	if life <= 0 {
		return nil, nil, fmt.Errorf("invalid certificate lifetime %v", life)
	}
	revoked, err := revocation.Read(dir)
	if err != nil {
		return nil, nil, err
	}
	if revoked.IsShutOut(name) && name != issuerName {
		return nil, nil, fmt.Errorf("%w; 'muster agent revoke --undo' readmits the node", revokedError(name))
	}
	parent, caKey, ca, err := loadCA(dir)
	if err != nil {
		return nil, nil, err
	}
	serial, err := newSerial()
	if err != nil {
		return nil, nil, err
	}
	now := time.Now()
	template := &x509.Certificate{
		SerialNumber: serial,
		Subject:      pkix.Name{CommonName: name[:min(len(name), 64)]},
		DNSNames:     []string{name},
		NotBefore:    now.Add(-skew),
		NotAfter:     now.Add(life),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	for _, a := range addresses {
		template.IPAddresses = append(template.IPAddresses, a.AsSlice())
	}
	cert, err = x509.CreateCertificate(rand.Reader, template, parent, key, caKey)
	return cert, ca, err
}

// loadCA reads the CA in dir: its certificate, its key, and the text of all certificates that hosts are to believe.
func loadCA(dir string) (cert *x509.Certificate, key *ecdsa.PrivateKey, text []byte, err error) {
	der, err := readPEM(filepath.Join(dir, CAKeyFile), "PRIVATE KEY")
	if err != nil {
		return nil, nil, nil, err
	}
	parsed, err := x509.ParsePKCS8PrivateKey(der)
	if err != nil {
		return nil, nil, nil, fmt.Errorf("%s: %w", filepath.Join(dir, CAKeyFile), err)
	}
	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return nil, nil, nil, fmt.Errorf("%s: not an ECDSA key", filepath.Join(dir, CAKeyFile))
	}
	if text, err = os.ReadFile(filepath.Join(dir, CAFile)); err != nil {
		return nil, nil, nil, err
	}
	if cert, err = ownCA(text, key); err != nil {
		return nil, nil, nil, fmt.Errorf("%s: %w", filepath.Join(dir, CAFile), err)
	}
	return cert, key, text, nil
}

// Write puts what was issued into a directory, from where LoadIdentity and LoadGossipKeys read it. An identity that is there already
// is replaced: that is how it is rotated.
func (i *Issued) Write(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return writeAll(dir, []file{
		{CAFile, i.CA, 0o644}, {GossipFile, i.Gossip, 0o600}, {KeyFile, i.Key, 0o600}, {HostFile, i.Cert, 0o644},
	})
}

// ownCA is the certificate of text that belongs to key: during a change of CA there are two.
func ownCA(text []byte, key *ecdsa.PrivateKey) (*x509.Certificate, error) {
	for {
		var block *pem.Block
		if block, text = pem.Decode(text); block == nil {
			return nil, fmt.Errorf("no certificate for the CA's key")
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		if key.PublicKey.Equal(cert.PublicKey) {
			return cert, nil
		}
	}
}

// checkName takes what schedulers use as node names.
func checkName(name string) error {
	if name == "" || len(name) > MaxName {
		return fmt.Errorf("invalid node name length: %d bytes", len(name))
	}
	for _, r := range name {
		if (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') && (r < '0' || r > '9') && r != '-' && r != '_' && r != '.' {
			return fmt.Errorf("host name %q: only letters, digits, '-', '_' and '.' are allowed", name)
		}
	}
	return nil
}

func newSerial() (*big.Int, error) {
	serial, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 126))
	if err != nil {
		return nil, err
	}
	return serial.SetBit(serial, 126, 1), nil // always 16 bytes
}

func pemOf(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

type file struct {
	name string
	text []byte
	mode os.FileMode
}

// writeAll replaces files one after the other, each at once.
func writeAll(dir string, files []file) error {
	for _, f := range files {
		t, err := renameio.NewPendingFile(filepath.Join(dir, f.name), renameio.WithTempDir(dir), renameio.WithStaticPermissions(f.mode))
		if err != nil {
			return err
		}
		defer t.Cleanup()
		if _, err := t.Write(f.text); err != nil {
			return err
		}
		if err := t.CloseAtomicallyReplace(); err != nil {
			return err
		}
	}
	return nil
}

// NewGossipKey makes a key for gossip, as it stands in GossipFile.
func NewGossipKey() (string, error) {
	var key [32]byte
	if _, err := rand.Read(key[:]); err != nil {
		return "", err
	}
	return base64.StdEncoding.EncodeToString(key[:]), nil
}

// LoadGossipKeys reads gossip keys: the first is used for sending, all for receiving. To rotate: add the new key behind the old
// one everywhere, then put it first everywhere, then take the old one out.
func LoadGossipKeys(path string) ([][]byte, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	var keys [][]byte
	for _, line := range strings.Fields(string(text)) {
		key, err := base64.StdEncoding.DecodeString(line)
		if err != nil || len(key) != 32 {
			return nil, fmt.Errorf("%s: each key must be 32 bytes, base64-encoded", path)
		}
		keys = append(keys, key)
	}
	if len(keys) == 0 {
		return nil, fmt.Errorf("%s: no key", path)
	}
	return keys, nil
}
