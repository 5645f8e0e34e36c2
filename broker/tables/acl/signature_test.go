package acl

import (
	"crypto/hmac"
	"crypto/sha1"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/sysio/faultfs"
	"peregrine/wire"
)

// commandOf decodes a request with a binary header, given alternating keys and values.
func commandOf(t testing.TB, code wire.RequestCode, version uint16, body string, fields ...string) *wire.Command {
	be := binary.BigEndian
	var ext []byte
	for pair := range slices.Chunk(fields, 2) {
		ext = append(be.AppendUint32(append(be.AppendUint16(ext, uint16(len(pair[0]))), pair[0]...), uint32(len(pair[1]))), pair[1]...)
	}
	header := be.AppendUint16(append(be.AppendUint16(nil, uint16(code)), 0), version)
	header = append(be.AppendUint32(append(header, make([]byte, 12)...), uint32(len(ext))), ext...)
	var cmd wire.Command
	frame := slices.Concat(be.AppendUint32(nil, 1<<24|uint32(len(header))), header, []byte(body))
	if err := new(wire.Decoder).Decode(frame, &cmd); err != nil {
		t.Skip(err) // only a fuzzer gets here
	}
	return &cmd
}

func macOf(password, text string) []byte {
	mac := hmac.New(sha1.New, []byte(password))
	mac.Write([]byte(text))
	return mac.Sum(nil)
}

func signatureOf(password, text string) string {
	return base64.StdEncoding.EncodeToString(macOf(password, text))
}

// The signature is one that the Java client's AclClientRPCHook has computed.
func TestSignatureOfTheJavaClient(t *testing.T) {
	f := open(t, faultfs.New(), ".", enabled[0], `initAuthenticationUser={"username":"example","password":"example-word"}`)
	fields := strings.Fields("i TAGS\x01é\x02 a pg b T Signature BNGOYdVoLTiLV3erca5SC1Kv4gk= c TBW102 d 4 e 0 AccessKey example " +
		"f 0 g 1700000000000 h 0")
	var v Verifier
	check := func(want bool, version uint16, body string, more ...string) {
		t.Helper()
		_, err := f.Remoting(&v, commandOf(t, wire.RequestSendMessageV2, version, body, slices.Concat(fields, more)...), local)
		if (err == nil) != want {
			t.Errorf("version %d, body %s, %q: %v", version, body, more, err)
		}
	}
	check(true, 513, "hello")
	check(false, 513, "hellO")
	check(false, 513, "hello", "unknown", "x")
	check(true, 513, "hello", "empty", "")
	check(true, 513, "hello", "b", "T", "a", "pg") // as in the Java client's binary headers
	check(false, 513, "hello", "b", "")
	check(false, 513, "hello", "Signature", "BNGOYdVoLTiLV3erca5SC1Kv4gk=")
	check(true, 399, "hello", "_UNIQUE_KEY_QUERY", "true")
	check(false, 401, "hello", "_UNIQUE_KEY_QUERY", "true")
	if _, err := f.Remoting(&v, commandOf(t, 9999, 513, ""), local); err == nil {
		t.Error("an anonymous request with an unknown code was admitted")
	}
}

// A request passes exactly if each key has one value and its signature is that of crypto/hmac.
func FuzzSignature(f *testing.F) {
	f.Add("secret", "maxMsgNums 1 maxMsgBytes 2 a 3 a\x00 4 \xff 5", "body")
	f.Add(strings.Repeat("long", 20), "queueId 1 queueId 2", "")
	f.Add("secret", "maxMsgNums 1 maxMsgBytes 2 maxMsgNums 1 maxMsgBytes 2", "")
	f.Add("secret", "a "+strings.Repeat("x", 3000)+" b c", strings.Repeat("y", 2040))
	f.Fuzz(func(t *testing.T, password, text, body string) {
		table := open(t, faultfs.New(), ".", enabled[0])
		if table.Replace(State{Users: []wire.UserInfo{{Username: "u", Password: password}}}) != nil {
			return
		}
		fields := strings.Split(text, " ")
		fields = append(fields[:len(fields)&^1], "AccessKey", "u")
		values, signed, conflict := map[string]string{}, "", false
		for pair := range slices.Chunk(fields, 2) {
			old, seen := values[pair[0]]
			conflict = conflict || seen && old != pair[1] || pair[0] == "Signature"
			values[pair[0]] = pair[1]
		}
		for _, key := range slices.Sorted(maps.Keys(values)) {
			signed += values[key]
		}
		var v Verifier
		for suffix, want := range map[string]bool{"": !conflict, "x": false} {
			cmd := commandOf(t, wire.RequestHeartBeat, 513, body, append(fields, "Signature", signatureOf(password, signed+body+suffix))...)
			if _, err := table.Remoting(&v, cmd, local); (err == nil) != want {
				t.Errorf("%q: %v", suffix, err)
			}
		}
	})
}

const sampleDate, sampleTime = "20260102T030405Z", 1767323045_000

func TestGRPCSignatureNeedsARecentDate(t *testing.T) {
	for window, dates := range map[string]string{
		"54000": "20260102T170405Z 20260101T150405Z 2026-01-02T11:04:05.123456789+08:00 !20260103T030405Z !20010102T030405Z !root !",
		"60":    "20260102T030505Z !20260102T030506Z !20260102T030304Z",
	} {
		settings := append([]string{"peregrine.grpcDateWindowSeconds=" + window}, enabled...)
		rule := open(t, faultfs.New(), ".", settings...).Rule("", "", "user")
		var v Verifier
		for text := range strings.FieldsSeq(dates) {
			date, refused := strings.CutPrefix(text, "!")
			_, err := rule.GRPC(&v, "x Credential=root,Signature="+hex.EncodeToString(macOf("secret", date)), date, sampleTime, local)
			if refused && err != ErrDate || !refused && err != nil {
				t.Errorf("%s within %s s: %v", text, window, err)
			}
		}
	}
}

func FuzzGRPCAuthorization(f *testing.F) {
	signature := hex.EncodeToString(macOf("secret", sampleDate))
	valid := "MQv2-HMAC-SHA1 Credential=root/a/b, SignedHeaders=x-mq-date-time, Signature=" + signature
	f.Add(valid, sampleDate)
	f.Add("x Credential=root,Signature=", sampleDate)
	f.Add("x Credential=root,Signature="+signature, "later")
	rule := open(f, faultfs.New(), ".", enabled...).Rule("", "", "user")
	f.Fuzz(func(t *testing.T, authorization, dateTime string) {
		_, err := rule.GRPC(new(Verifier), authorization, dateTime, sampleTime, local)
		signed := strings.Contains(strings.ToLower(authorization), hex.EncodeToString(macOf("secret", dateTime)))
		if err == nil && !signed {
			t.Errorf("%q is accepted without the signature for %q", authorization, dateTime)
		}
		isValid := authorization == valid && dateTime == sampleDate
		if isValid && err != nil {
			t.Errorf("the valid signature is rejected: %v", err)
		}
	})
}

func TestGRPCAuthorizationIsReadOnlyInPart(t *testing.T) {
	rule := open(t, faultfs.New(), ".", enabled...).Rule("", "", "user")
	credentials := "Credential=root,Signature=" + hex.EncodeToString(macOf("secret", sampleDate))
	for skipped, want := range map[int]bool{grpcParametersMax - 2: true, grpcParametersMax - 1: false} {
		_, err := rule.GRPC(new(Verifier), "x "+strings.Repeat(",", skipped)+credentials, sampleDate, sampleTime, local)
		if (err == nil) != want {
			t.Errorf("after %d parameters: %v", skipped, err)
		}
	}
}

// signedSend returns a table and a send like the Java client's.
func signedSend(t testing.TB, size int) (fixture, *wire.Command) {
	f := open(t, faultfs.New(), ".", enabled...)
	f.add("producer", "Custom Allow Topic:orders Pub 10.0.0.0/8")
	h := &wire.SendMessageHeader{ProducerGroup: []byte("group"), Topic: []byte("orders"), DefaultTopic: []byte("TBW102"),
		BornTimestamp: 1700000000000, Properties: []byte("UNIQ_KEY\x010123456789ABCDEF0123456789ABCDEF\x02WAIT\x01true\x02")}
	frame, _ := wire.NewSigner(wire.Credentials{AccessKey: "producer", SecretKey: "secret"}).AppendSigned(nil,
		wire.AppendSendRequestV2(nil, wire.EncodingBinary, 1, 0, h, make([]byte, size)))
	var cmd wire.Command
	if err := new(wire.Decoder).Decode(frame[4:], &cmd); err != nil {
		t.Fatal(err)
	}
	return f, &cmd
}

func TestCheckingASendAllocatesNothing(t *testing.T) {
	f, cmd := signedSend(t, 128)
	var v Verifier
	if n := testing.AllocsPerRun(100, func() {
		c, err := f.Remoting(&v, cmd, local)
		f.must(err)
		_, err = c.Resume(local)
		f.must(err)
	}); n != 0 {
		t.Errorf("%v allocations", n)
	}
}

func BenchmarkSend(b *testing.B) {
	for _, size := range []int{128, 1024} {
		f, cmd := signedSend(b, size)
		b.Run(fmt.Sprint(size), func(b *testing.B) {
			for v := new(Verifier); b.Loop(); {
				if _, err := f.Remoting(v, cmd, local); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
