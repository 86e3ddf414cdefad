package peer

import (
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"math/big"
	"time"
)

// DeriveIdentity makes an identity for a node without any files or enrollment. Nodes trust each other if they derive
// theirs from the same secret, of at least 32 random bytes, and the same group name.
func DeriveIdentity(secret []byte, group, name string) (*Identity, error) {
	if len(secret) < ed25519.SeedSize {
		return nil, errors.New("peer: the secret is too short")
	}
	if err := checkName(name); err != nil {
		return nil, err
	}
	seed, err := hkdf.Key(sha256.New, secret, nil, "muster group CA "+group, ed25519.SeedSize)
	if err != nil {
		return nil, err
	}
	caKey := ed25519.NewKeyFromSeed(seed)
	// Every node has the CA's key, so an expiry would protect nothing, and would only make clocks matter.
	from, until := time.Unix(0, 0), time.Now().AddDate(100, 0, 0)
	ca := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "muster group"}, NotBefore: from, NotAfter: until,
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	if ca, err = certify(ca, ca, caKey, caKey); err != nil {
		return nil, err
	}
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	leaf, err := certify(&x509.Certificate{
		SerialNumber: big.NewInt(2), DNSNames: []string{name}, NotBefore: from, NotAfter: until,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}, ca, key, caKey)
	if err != nil {
		return nil, err
	}
	id := &Identity{cert: &tls.Certificate{Certificate: [][]byte{leaf.Raw}, PrivateKey: key, Leaf: leaf}, pool: x509.NewCertPool()}
	id.pool.AddCert(ca)
	return id, nil
}

func certify(template, parent *x509.Certificate, key, parentKey ed25519.PrivateKey) (*x509.Certificate, error) {
	der, err := x509.CreateCertificate(rand.Reader, template, parent, key.Public(), parentKey)
	if err != nil {
		return nil, err
	}
	return x509.ParseCertificate(der)
}
