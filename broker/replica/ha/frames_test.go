package ha

import (
	"bytes"
	"encoding/hex"
	"io"
	"net"
	"reflect"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/format"
)

func unhex(text string) []byte {
	b, _ := hex.DecodeString(strings.ReplaceAll(text, " ", ""))
	return b
}

// The bytes are from Apache RocketMQ 5.5.0.
func TestFramesMatchApache(t *testing.T) {
	hello, master := slaveHello{id: 2}, history{end: 0xa23f3e, epochs: []Epoch{{1, 0}}}
	h, packet := header{length: 0x8000, epoch: Epoch{1, 0}, confirm: 0xa23f3e}, make([]byte, 36)
	protocol(true).putHeader(packet, h)
	for want, got := range map[string][]byte{
		"00000001 0000 0000 0000000000000002":                                           hello.encode(),
		"00000001 0000000c 0000000000a23f3e 00000001 00000001 0000000000000000":         master.encode(),
		"00000002 0000000000008000":                                                     protocol(true).appendReport(nil, 0x8000),
		"00000002 00008000 0000000000000000 00000001 0000000000000000 0000000000a23f3e": packet,
	} {
		if !bytes.Equal(got, unhex(want)) {
			t.Errorf("got %x, want %s", got, want)
		}
	}
	if got, err := readSlaveHello(bytes.NewReader(hello.encode())); err != nil || got != hello {
		t.Error(got, err)
	}
	if got, err := readMasterHello(bytes.NewReader(master.encode())); err != nil || !reflect.DeepEqual(got, master) {
		t.Error(got, err)
	}
	if got, err := protocol(true).parseHeader(packet); err != nil || got != h {
		t.Error(got, err)
	}
	repeated := bytes.NewReader(protocol(true).appendReport(hello.encode(), 7))
	if got, err := protocol(true).readReport(repeated, new([slaveHelloBytes]byte), func(int64) {}); err != nil || got != 7 {
		t.Error(got, err)
	}
}

const apacheEpochs = "5\n1253684485\n1-0\n2-17704293\n7-19472876\n8-21982633\n9-25652148\n"

func TestEpochFile(t *testing.T) {
	list, err := parseEpochs([]byte(apacheEpochs))
	if testutil.Must(t, err); string(encodeEpochs(list)) != apacheEpochs {
		t.Errorf("%q", encodeEpochs(list))
	}
	for _, text := range []string{"", strings.Replace(apacheEpochs, "7-", "6-", 1), "2\n0\n1-0\n", "2\n0\n2-0\n1-5\n", "1\n0\n1--1\n"} {
		if _, err := parseEpochs([]byte(text)); err == nil {
			t.Errorf("%q is accepted", text)
		}
	}

	disk := faultfs.New()
	testutil.Must(t, disk.MkdirAll("/data", sysio.DirMode))
	testutil.Must(t, disk.SyncDir("/"))
	e, err := OpenEpochs(disk, "/data/epochs")
	testutil.Must(t, err)
	testutil.Must(t, e.begin(1, 0, 0))
	testutil.Must(t, e.begin(3, 0, 100))
	if err := e.begin(2, 0, 200); err == nil {
		t.Error("an older epoch begins")
	}
	disk = disk.PowerCut(nil)
	if e, err = OpenEpochs(disk, "/data/epochs"); err != nil || e.Last() != (Epoch{3, 100}) {
		t.Fatal(e, err)
	}
	for _, path := range []string{"/data/epochs", "/data/epochs.bak"} {
		testutil.Must(t, sysio.AtomicWriteFile(disk, path, []byte("garbage"), false))
	}
	if _, err := OpenEpochs(disk, "/data/epochs"); err == nil {
		t.Error("a corrupt file is taken for an empty one")
	}
}

func TestCommonEnd(t *testing.T) {
	master := history{end: 900, epochs: []Epoch{{1, 0}, {2, 100}, {4, 100}, {6, 500}}}
	for _, c := range []struct {
		slave history
		want  message.PhyOffset
	}{
		{history{50, []Epoch{{1, 0}}}, 50},
		{history{150, []Epoch{{1, 0}}}, 100},
		{history{150, []Epoch{{1, 0}, {2, 100}}}, 100},
		{history{700, []Epoch{{1, 0}, {4, 100}, {5, 300}}}, 300},
		{history{700, []Epoch{{1, 0}, {4, 90}}}, 90},
		{history{950, []Epoch{{6, 500}}}, 900},
		{history{950, []Epoch{{3, 0}}}, -1},
	} {
		if got, ok := c.slave.commonEnd(master); ok != (c.want >= 0) || ok && got != c.want {
			t.Errorf("%v: %d, %v, want %d", c.slave, got, ok, c.want)
		}
	}
}

func FuzzFramesAndEpochFile(f *testing.F) {
	f.Add([]byte(apacheEpochs))
	f.Add(history{end: 9, epochs: []Epoch{{1, 0}, {2, 5}}}.encode())
	f.Add(protocol(true).appendReport(slaveHello{id: 2}.encode(), 7))
	f.Fuzz(func(t *testing.T, data []byte) {
		if list, err := parseEpochs(data); err == nil {
			if again, err := parseEpochs(encodeEpochs(list)); err != nil || !slices.Equal(list, again) {
				t.Fatal(list, again, err)
			}
		}
		if h, err := readMasterHello(bytes.NewReader(data)); err == nil {
			if end, ok := h.commonEnd(h); ok && end != h.end {
				t.Fatal(h, end)
			}
		}
		_, _ = readSlaveHello(bytes.NewReader(data))
		for _, p := range []protocol{false, true} {
			if end, err := p.readReport(bytes.NewReader(data), new([slaveHelloBytes]byte), func(int64) {}); err == nil && end < 0 {
				t.Fatal(end)
			}
		}
	})
}

// Whatever a master sends, the slave's log holds only valid records.
func FuzzStream(f *testing.F) {
	master := newNode(f, syncMaster)
	master.put(3, "message")
	for _, p := range []protocol{false, true} {
		packet := make([]byte, p.headerBytes())
		p.putHeader(packet, header{length: int(master.Store.Wrote()), epoch: Epoch{1, 0}, confirm: 1 << 40})
		f.Add(bool(p), append(packet, master.log(0)...))
	}
	f.Fuzz(func(t *testing.T, controlled bool, data []byte) {
		n := newNode(t, map[bool][]string{false: classicSlave, true: elected}[controlled])
		ours, theirs := net.Pipe()
		defer ours.Close()
		go func() { _, _ = io.Copy(io.Discard, theirs) }()
		go func() {
			_, _ = theirs.Write(data)
			theirs.Close()
		}()
		_ = (&stream{Slave: &Slave{SlaveOptions: SlaveOptions{Options: n.Options}}, conn: ours, verified: func() {}}).run(0)
		var v message.View
		for at, log := 0, n.log(0); at < len(log); at += int(v.Size) {
			if err := message.ParseView(log[at:], &v); err != message.ErrBlank {
				testutil.Must(t, err)
				testutil.Must(t, format.ValidateRecord(&v, message.PhyOffset(at)))
			}
		}
		if n.Store.Confirmed() > n.Store.Wrote() {
			t.Fatal("confirmed past the end")
		}
	})
}
