package wire

import (
	"fmt"
	"testing"
)

// The signature was computed by the Java client's AclClientRPCHook.
func TestSignerAgreesWithTheJavaClient(t *testing.T) {
	header := struct {
		I string `wire:"i"`
		A string `wire:"a"`
		B string `wire:"b"`
		C string `wire:"c"`
		D string `wire:"d"`
		E string `wire:"e"`
		F string `wire:"f"`
		G string `wire:"g"`
		H string `wire:"h"`
		N string `wire:"n"`
	}{"TAGS\x01é\x02", "pg", "T", "TBW102", "4", "0", "0", "1700000000000", "0", ""}
	credentials := Credentials{AccessKey: "example", SecretKey: "example-word"}
	signer := NewSigner(credentials)
	for enc, fields := range map[Encoding]int{EncodingJSON: 12, EncodingBinary: 11} {
		frame := AppendRequest(nil, enc, RequestSendMessageV2, 7, FlagOneway, LanguageGo, Version, &header, []byte("hello"))
		signed, err := signer.AppendSigned(nil, frame)
		var c Command
		if err == nil {
			err = new(Decoder).Decode(signed[4:], &c)
		}
		if err != nil {
			t.Fatal(err)
		}
		user, _ := c.GetExt("AccessKey")
		signature, _ := c.GetExt("Signature")
		got := fmt.Sprintf("%v %d %v %d %s %s %s", c.Encoding, c.Opaque, c.IsOneway(), c.ExtLen(), user, signature, c.Body)
		if want := fmt.Sprintf("%v 7 true %d example BNGOYdVoLTiLV3erca5SC1Kv4gk= hello", enc, fields); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
	if _, err := signer.AppendSigned(nil, []byte{0}); err == nil {
		t.Error("a truncated frame was signed")
	}
	if got := fmt.Sprintf("%v %+v", credentials, credentials); got != "example example" {
		t.Errorf("credentials are printed as %q", got)
	}
}
