package pop

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"log/slog"
	"testing"

	"peregrine/internal/dataformat"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
)

func TestOnlyAnIntactSnapshotOfANewerReleaseStopsTheStart(t *testing.T) {
	corrupt := new(snapshot).encode()
	corrupt[0]++
	content := corrupt[: len(corrupt)-crc32.Size : len(corrupt)-crc32.Size]
	newer := binary.BigEndian.AppendUint32(content, crc32.ChecksumIEEE(content))
	for data, want := range map[string]error{string(corrupt): nil, string(newer): dataformat.ErrNewer} {
		file := &snapshotFile{fs: faultfs.New(), path: "/" + snapshotName}
		if err := sysio.AtomicWriteFile(file.fs, file.path, []byte(data), false); err != nil {
			t.Fatal(err)
		}
		if _, err := file.read(slog.New(slog.DiscardHandler)); !errors.Is(err, want) {
			t.Errorf("reading %x: %v, want %v", data, err, want)
		}
		if err := CheckFormat(file.fs, "/"); !errors.Is(err, want) {
			t.Errorf("checking %x: %v, want %v", data, err, want)
		}
	}
}
