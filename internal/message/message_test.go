package message

import (
	"bytes"
	"encoding/hex"
	"net/netip"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func unhex(t testing.TB, s string) []byte {
	t.Helper()
	b, err := hex.DecodeString(s)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func goldenRecord() Record {
	return Record{
		Topic: []byte("T"), Body: []byte("hello"), Properties: []byte("TAGS\x01TagA\x02"), PropertiesSuffix: []byte("KEYS\x01k1\x02"),
		BodyCRC: BodyCRC([]byte("hello")), QueueID: 3, Flag: 7, QueueOffset: 42, PhyOffset: 1024,
		BornTimestamp: 1700000000000, StoreTimestamp: 1700000000001,
		BornHost:  HostOf(netip.MustParseAddrPort("10.0.0.1:1234")),
		StoreHost: HostOf(netip.MustParseAddrPort("10.0.0.2:10911")),
	}
}

const goldenV1 = "00000073DAA320A73610A6860000000300000007000000000000002A0000000000000400000000000000018BCFE568000A000001000004" +
	"D20000018BCFE568010A00000200002A9F0000000000000000000000000000000568656C6C6F01540012544147530154616741024B4559" +
	"53016B3102"

// TestGoldenRecords compares with records encoded by Apache RocketMQ 5.5.0.
func TestGoldenRecords(t *testing.T) {
	v6 := strings.Replace(goldenV1, "00000073", "0000007F", 1)
	v6 = strings.Replace(v6, "0000000000000400"+"00000000", "0000000000000400"+"00000010", 1)
	v6 = strings.Replace(v6, "0A000001000004D2", "00000000000000000000000000000001000004D2", 1)
	for _, c := range []struct {
		name, want string
		edit       func(*Record)
	}{
		{"V1", goldenV1, func(*Record) {}},
		{"V1 born over IPv6", v6, func(r *Record) { r.BornHost = HostOf(netip.MustParseAddrPort("[::1]:1234")) }},
		{"IPv6 bits of the caller are ignored", goldenV1, func(r *Record) { r.SysFlag = SysFlagBornHostV6 | SysFlagStoreHostV6 }},
	} {
		r := goldenRecord()
		c.edit(&r)
		got := make([]byte, r.Size()+3)
		if n := r.EncodeTo(got); n != r.Size() {
			t.Errorf("%s: wrote %d bytes, Size is %d", c.name, n, r.Size())
		}
		if h := strings.ToUpper(hex.EncodeToString(got[:r.Size()])); h != c.want {
			t.Errorf("%s:\n got %s\nwant %s", c.name, h, c.want)
		}
		checkView(t, got, &r)
	}
}

func checkView(t *testing.T, b []byte, r *Record) {
	t.Helper()
	var v View
	if err := ParseView(b, &v); err != nil {
		t.Fatal(err)
	}
	props := string(r.Properties) + string(r.PropertiesSuffix)
	testutil.Equal(t, "Size", int(v.Size), r.Size())
	testutil.Equal(t, "QueueID", v.QueueID, r.QueueID)
	testutil.Equal(t, "Flag", v.Flag, r.Flag)
	testutil.Equal(t, "QueueOffset", v.QueueOffset, r.QueueOffset)
	testutil.Equal(t, "PhyOffset", v.PhyOffset, r.PhyOffset)
	testutil.Equal(t, "BornTimestamp", v.BornTimestamp, r.BornTimestamp)
	testutil.Equal(t, "StoreTimestamp", v.StoreTimestamp, r.StoreTimestamp)
	testutil.Equal(t, "BornHost", v.BornHost, r.BornHost)
	testutil.Equal(t, "StoreHost", v.StoreHost, r.StoreHost)
	testutil.Equal(t, "ReconsumeTimes", v.ReconsumeTimes, r.ReconsumeTimes)
	testutil.Equal(t, "PreparedTransactionOffset", v.PreparedTransactionOffset, r.PreparedTransactionOffset)
	testutil.Equal(t, "Topic", string(v.Topic), string(r.Topic))
	testutil.Equal(t, "Body", string(v.Body), string(r.Body))
	testutil.Equal(t, "Properties", string(v.Properties), props)
	testutil.Equal(t, "CheckCRC", v.CheckCRC(), true)
}

// The V2 golden record has a short topic, so it can only test decoding.
func TestLongTopicsUseV2(t *testing.T) {
	var v View
	golden := strings.Replace(goldenV1, "00000073DAA320A7", "00000074DAA320AB", 1)
	golden = strings.Replace(golden, "68656C6C6F0154", "68656C6C6F000154", 1)
	if err := ParseView(unhex(t, golden), &v); err != nil || string(v.Topic) != "T" || v.Magic != MagicV2 || v.Size != 116 {
		t.Fatalf("%+v, %v", v, err)
	}
	for n, magic := range map[int]int32{127: MagicV1, 128: MagicV2, 255: MagicV2, TopicBytesMaxV2: MagicV2} {
		r := goldenRecord()
		r.Topic = bytes.Repeat([]byte("t"), n)
		b := make([]byte, r.Size())
		r.EncodeTo(b)
		checkView(t, b, &r)
		if ParseView(b, &v); v.Magic != magic {
			t.Errorf("topic of %d bytes has magic %d", n, v.Magic)
		}
	}
}

// TestPropertyCRCRecordParses reads the golden record with a record CRC at the end of its
// properties.
func TestPropertyCRCRecordParses(t *testing.T) {
	golden := strings.Replace(goldenV1, "00000073", "00000087", 1)
	golden = strings.Replace(golden, "01540012", "01540026", 1) + "5F5F435243333223013436393230373237313102"
	var v View
	if err := ParseView(unhex(t, golden), &v); err != nil {
		t.Fatal(err)
	}
	if crc, _ := GetProperty(v.Properties, PropertyCRC32); string(crc) != "4692072711" {
		t.Errorf("CRC property %q", crc)
	}
}
