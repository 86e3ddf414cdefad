package squash

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/fips140"
	"crypto/rand"
	"sync"
)

// A fingerprint identifies data within this process. It is a GMAC, which is several times faster than SHA-256. Its key is
// random and no fingerprint is ever stored, so two blocks collide with a probability below 2^-110, whoever has chosen them.
type fingerprint [16]byte

var gmac = sync.OnceValue(func() (aead cipher.AEAD) {
	key := make([]byte, 16)
	_, _ = rand.Read(key)          // it never fails
	block, _ := aes.NewCipher(key) // the key's size is valid
	fips140.WithoutEnforcement(func() { aead, _ = cipher.NewGCM(block) })
	return aead
})

var gmacNonce [12]byte

func fingerprintOf(data []byte) (f fingerprint) {
	gmac().Seal(f[:0], gmacNonce[:], nil, data)
	return f
}

// fingerprintOfAll identifies a sequence of fingerprints.
func fingerprintOfAll(sums []*fingerprint) fingerprint {
	all := make([]byte, 0, len(sums)*len(fingerprint{}))
	for _, sum := range sums {
		all = append(all, sum[:]...)
	}
	return fingerprintOf(all)
}
