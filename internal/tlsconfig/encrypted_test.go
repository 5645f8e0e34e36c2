package tlsconfig

import (
	"bytes"
	"encoding/pem"
	"errors"
	"os"
	"testing"
)

// encryptedKeys returns one throwaway key in each scheme, as "openssl pkcs8 -topk8" has written it.
func encryptedKeys(t testing.TB) map[string][]byte {
	keys := map[string][]byte{}
	for _, scheme := range []string{"PBE-SHA1-RC4-128", "PBE-SHA1-3DES", "PBE-MD5-DES", "aes256", "des3"} {
		der, err := os.ReadFile("testdata/" + scheme + ".p8")
		if err != nil {
			t.Fatal(err)
		}
		keys[scheme] = der
	}
	return keys
}

func asPEM(der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: encryptedKeyPEM, Bytes: der})
}

func TestEncryptedKeysOfOpenSSL(t *testing.T) {
	want, err := os.ReadFile("testdata/plain.der")
	if err != nil {
		t.Fatal(err)
	}
	for scheme, der := range encryptedKeys(t) {
		plain, err := decryptKey(asPEM(der), "server")
		if block, _ := pem.Decode(plain); err != nil || !bytes.HasPrefix(block.Bytes, want) {
			t.Errorf("%s: %v", scheme, err)
		}
		if _, err := decryptKey(asPEM(der), "client"); !errors.Is(err, errPassword) {
			t.Errorf("%s with another password: %v", scheme, err)
		}
	}
}

func FuzzEncryptedKey(f *testing.F) {
	for _, der := range encryptedKeys(f) {
		f.Add(der)
	}
	f.Fuzz(func(_ *testing.T, der []byte) { _, _ = decryptKey(asPEM(der), "server") })
}
