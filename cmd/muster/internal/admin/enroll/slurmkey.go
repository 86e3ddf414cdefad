package enroll

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/muster-hpc/muster/peer"
)

// A SlurmKey is the directory of slurm.jwks or slurm.key, the secret of AuthType=auth/slurm. Only root and SlurmUser can read those.
type SlurmKey string

// minSecret is the shortest key that Slurm accepts, in bytes.
const minSecret = 16

// Exists reports whether the directory has a key.
func (k SlurmKey) Exists() bool {
	_, err := k.secrets()
	return !errors.Is(err, fs.ErrNotExist)
}

// secrets returns the valid keys, the default one first. The files are read each time, since keys are rotated.
func (k SlurmKey) secrets() (all [][]byte, err error) {
	text, err := os.ReadFile(filepath.Join(string(k), "slurm.jwks"))
	if errors.Is(err, fs.ErrNotExist) {
		text, err = os.ReadFile(filepath.Join(string(k), "slurm.key"))
		all = [][]byte{text}
	} else if err == nil {
		all, err = parseKeySet(text)
	}
	all = slices.DeleteFunc(all, func(secret []byte) bool { return len(secret) < minSecret })
	if err == nil && len(all) == 0 {
		err = fmt.Errorf("%s has no valid key of Slurm's", k)
	}
	return all, err
}

func parseKeySet(text []byte) (all [][]byte, err error) {
	var set struct {
		Keys []struct {
			K, Use string
			Exp    int64
		}
	}
	if err := json.Unmarshal(text, &set); err != nil {
		return nil, fmt.Errorf("slurm.jwks: %w", err)
	}
	for _, key := range set.Keys {
		switch {
		case key.Exp != 0 && key.Exp < time.Now().Unix():
		case key.Use == "default":
			all = slices.Insert(all, 0, []byte(key.K))
		default:
			all = append(all, []byte(key.K))
		}
	}
	return all, nil
}

// newCipher derives a key for one kind of message, which is of no use for Slurm's own credentials.
func newCipher(secret []byte, kind string) (cipher.AEAD, error) {
	key, err := hkdf.Key(sha256.New, secret, nil, kind, 32)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}

func (k SlurmKey) encode(msg message) ([]byte, error) {
	secrets, err := k.secrets()
	if err != nil {
		return nil, err
	}
	aead, err := newCipher(secrets[0], msg.Kind)
	if err != nil {
		return nil, err
	}
	payload, err := json.Marshal(msg)
	return aead.Seal(nil, nil, payload, nil), err
}

func (k SlurmKey) decode(credential []byte, kind string) (msg message, err error) {
	secrets, err := k.secrets()
	if err != nil {
		return msg, err
	}
	for _, secret := range secrets {
		aead, err := newCipher(secret, kind)
		if err != nil {
			return msg, err
		}
		payload, err := aead.Open(nil, nil, credential, nil)
		if err == nil {
			err = json.Unmarshal(payload, &msg)
			return msg, err
		}
	}
	return msg, fmt.Errorf("%w: the node and the issuer have different keys of Slurm's; copy the controller's slurm.key or slurm.jwks", peer.ErrDenied)
}
