package acl

import (
	"testing"

	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// bind returns the binding and the signature of root's request for the user "ab".
func bind(t testing.TB, b wire.Binding) (binding, signature string) {
	signer := wire.NewSigner(wire.Credentials{AccessKey: "root", SecretKey: "secret"})
	signer.Binding = &b
	frame, _ := signer.AppendSigned(nil, wire.AppendRequest(nil, wire.EncodingJSON, wire.RequestAuthGetUser, 1, 0, wire.LanguageGo,
		wire.Version, wire.UserRequestHeader{Username: "ab"}, nil))
	var cmd wire.Command
	if err := new(wire.Decoder).Decode(frame[4:], &cmd); err != nil {
		t.Fatal(err)
	}
	value, _ := cmd.GetExt(wire.BindingField)
	return string(value), signatureOf("secret", string(value)+"rootab")
}

func TestBoundSignatureHasOneUse(t *testing.T) {
	f := open(t, faultfs.New(), ".", append([]string{"brokerName=root-a"}, enabled...)...)
	var challenge wire.Challenge
	first, _ := bind(t, wire.Binding{Receiver: "root-a", Sequence: 1})
	asked := challenge.Check(commandOf(t, wire.RequestAuthGetUser, 513, "", wire.BindingField, first))
	nonce := wire.NonceOf(&wire.Command{Code: int32(asked.Code), Remark: []byte(asked.Remark)})
	binding, signature := bind(t, wire.Binding{Receiver: "root-a", Nonce: nonce, Sequence: 1})
	try := func(want bool, code wire.RequestCode, body string, fields ...string) *Call {
		t.Helper()
		cmd := commandOf(t, code, 513, body, append(fields, "AccessKey", "root", "Signature", signature)...)
		c, err := f.Remoting(new(Verifier), cmd, local)
		if err == nil {
			err = challenge.Check(cmd)
		}
		if (err == nil) != want {
			t.Fatalf("%d %q: %v", code, fields, err)
		}
		return &c
	}
	const get, field = wire.RequestAuthGetUser, wire.BindingField
	try(false, wire.RequestAuthDeleteUser, "", field, binding, "username", "ab")
	try(false, get, "", field, binding, "filter", "ab")
	try(false, get, "b", field, binding, "username", "a")
	for i := range len(binding) {
		try(false, get, "", "A", binding[:i], "AB", binding[i:], "username", "ab")
	}
	call := try(true, get, "", field, binding, "username", "ab")
	if users := f.Users(call, func(string) bool { return true }); users[0].Password != "" {
		t.Error("a request that a false broker could relay has got a password")
	}
	try(false, get, "", field, binding, "username", "ab")

	next, _ := bind(t, wire.Binding{Receiver: "root-a", Nonce: nonce, Sequence: 2})
	try(false, get, "", field, next, field, binding, "username", "ab")
	try(false, get, "", field, binding, field, next, "username", "ab")

	for _, b := range []wire.Binding{{Receiver: "b", Nonce: nonce}, {Receiver: "*"}, {Receiver: "*", Nonce: "x"}, {Receiver: "apache:a"}} {
		b.Sequence = 2
		binding, signature = bind(t, b)
		try(false, get, "", field, binding, "username", "ab")
	}
}

func FuzzBinding(f *testing.F) {
	valid, _ := bind(f, wire.Binding{Receiver: "é \"", Nonce: "n", Sequence: 3})
	f.Add(valid)
	cmd := commandOf(f, wire.RequestAuthGetUser, 513, "", "AccessKey", "root", "username", "ab")
	f.Fuzz(func(t *testing.T, value string) {
		b, ok := wire.ParseBinding([]byte(value), cmd)
		if again, _ := bind(t, b); ok && again != value || !ok && value == valid {
			t.Errorf("%q is read as %+v, %v", value, b, ok)
		}
	})
}
