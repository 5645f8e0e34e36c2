package cli

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/internal/exit"
	"peregrine/internal/testutil"
)

// stampsOf returns the length and time of each file and directory below dir.
func stampsOf(t *testing.T, dir string) map[string][2]int64 {
	stamps := map[string][2]int64{}
	if err := filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil {
			stamps[path] = [2]int64{info.Size(), info.ModTime().UnixNano()}
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return stamps
}

func TestDataOfANewerReleaseIsRefusedUntouched(t *testing.T) {
	t.Parallel()
	used := t.TempDir()
	t.Run("first start", func(t *testing.T) {
		expectCommand(t, "produce orders saved -n "+startServerIn(t, used).nameServer, exit.OK, "")
	})
	if text, err := os.ReadFile(filepath.Join(used, "peregrine.format")); string(text) != "1\n" {
		t.Fatalf("the store has the version %q, %v", text, err)
	}

	state := []byte("PEREGR\x00\x03 and more")
	state = binary.BigEndian.AppendUint64(state, uint64(crc32.Checksum(state, crc32.MakeTable(crc32.Castagnoli))))
	// A broker that misses the version fails on this port. Otherwise it would run for ever.
	occupant, err := net.Listen("tcp", "127.0.0.1:0")
	testutil.Must(t, err)
	defer occupant.Close()
	busyPort := " peregrine.http=" + occupant.Addr().String()
	controller := fmt.Sprint(" bindAddress=127.0.0.1 enableControllerInNamesrv=true controllerDLegerGroup=g controllerDLegerSelfId=n0",
		" controllerDLegerPeers=n0-127.0.0.1:", testutil.FreePort(t))
	for _, c := range []struct{ file, content, settings, want string }{
		{"peregrine.format", "3\n", "", "has format version 3, but this release reads up to version 2: a newer release"},
		{"peregrine.format", "\ufeff3\r\n", "", "has format version 3"},
		{"peregrine.format", "", "", "instead of a format version"},
		{"peregrine.state", string(state), "", "peregrine.state: the file has format version 3, but this release reads up to version 2"},
		{"config/popState.bin", string(binary.BigEndian.AppendUint32([]byte{3}, crc32.ChecksumIEEE([]byte{3}))), "",
			"popState.bin: the file has format version 3, but this release reads up to version 2"},
		{"controller/peregrine.format", "2\r\n", controller, "controller has format version 2, but this release reads up to version 1"},
	} {
		store := t.TempDir()
		path := filepath.Join(store, c.file)
		for _, err := range []error{os.CopyFS(filepath.Join(store, "config"), os.DirFS(filepath.Join(used, "config"))),
			os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(c.content), 0o600)} {
			if err != nil {
				t.Fatal(err)
			}
		}
		before := stampsOf(t, store)
		expectCommand(t, "serve --store "+store+c.settings+busyPort, exit.Store, c.want)
		expectCommand(t, "doctor --store "+store+c.settings, exit.Failed, c.want)
		if c.settings != "" {
			expectCommand(t, "controller controllerStorePath="+filepath.Dir(path)+c.settings, exit.Store, c.want)
		} else if strings.HasPrefix(c.file, "peregrine.") {
			expectCommand(t, "dump --repair --yes --store "+store, exit.Store, c.want)
		}
		if !maps.Equal(stampsOf(t, store), before) {
			t.Errorf("with %s, the store has changed", c.file)
		}
	}
}
