//go:build full

package filesystems

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// While an unrelated file fills the disk, sends are rejected with the cause and pulls return all
// acknowledged messages. Sends resume once the file is deleted.
func TestFullDiskRecovery(t *testing.T) {
	interop.PeregrineOnly(t)
	dir := interop.Need(t, "full disk", func() (string, error) {
		dir := t.TempDir()
		if err := syscall.Mount("peregrine-test", dir, "tmpfs", 0, "size=300m"); err != nil {
			return "", fmt.Errorf("mounting a tmpfs requires root: %w", err)
		}
		t.Cleanup(func() { _ = syscall.Unmount(dir, syscall.MNT_DETACH) })
		return dir, nil
	})
	binary, err := interop.Tools.PeregrineBinary(interop.SuiteDir)
	if err != nil {
		t.Fatal(err)
	}
	p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir,
		Settings: map[string]string{"mappedFileSizeCommitLog": "16777216", "maxHashSlotNum": "1000", "maxIndexNum": "4000"}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = p.Stop(syscall.SIGTERM) }()
	c, err := interop.DialRaw(p.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	acknowledged := int64(0)
	send := func() (wire.ResponseCode, string) {
		t.Helper()
		resp, err := c.Send(interop.SendHeader("Full", 0, "TAGS\x01a\x02KEYS\x01k\x02"), make([]byte, 1000))
		if err != nil {
			t.Fatalf("%v\n%s", err, p.Logs())
		}
		if wire.ResponseCode(resp.Code) == wire.ResponseSuccess {
			acknowledged++
		}
		return wire.ResponseCode(resp.Code), string(resp.Remark)
	}
	// sendUntil sends until a response has the code, and returns its remark.
	sendUntil := func(code wire.ResponseCode, within time.Duration) string {
		t.Helper()
		for began := time.Now(); ; time.Sleep(20 * time.Millisecond) {
			got, remark := send()
			if got == code {
				return remark
			}
			if time.Since(began) > within {
				t.Fatalf("still code %d %s after %v, want %d\n%s", got, remark, within, code, p.Logs())
			}
		}
	}
	sendUntil(wire.ResponseSuccess, 10*time.Second)
	for round := range 2 {
		foreign := filepath.Join(dir, "foreign")
		fillTo(t, dir, foreign, 96)
		remark := sendUntil(wire.ResponseServiceNotAvailable, 10*time.Second)
		for _, part := range []string{"disk full", p.StoreDir(), "% used", "threshold 90 %"} {
			if !strings.Contains(strings.ReplaceAll(remark, " %", "%"), strings.ReplaceAll(part, " %", "%")) {
				t.Errorf("round %d: %q is missing in %q", round, part, remark)
			}
		}
		// Existing and new topics are both rejected, and /readyz consistently reports the reason.
		for attempt := range 3 {
			for _, topic := range []string{"Full", fmt.Sprintf("New%d%d", round, attempt)} {
				resp, err := c.Send(interop.SendHeader(topic, 0, ""), make([]byte, 1000))
				if err != nil {
					t.Fatalf("%v\n%s", err, p.Logs())
				}
				if code := wire.ResponseCode(resp.Code); code != wire.ResponseServiceNotAvailable {
					t.Errorf("round %d: a send to %s on the full disk: code %d", round, topic, code)
				}
				if ready, code := interop.Readiness(t, p); ready || code != "disk_full" {
					t.Errorf("round %d: /readyz on the full disk: ready %v, code %q", round, ready, code)
				}
			}
			time.Sleep(300 * time.Millisecond) // straddle the broker's disk check
		}
		if next, err := c.ReadQueue("Full", 0, 0, func(*message.View) error { return nil }); err != nil || next != acknowledged {
			t.Errorf("round %d: pulled %d of %d messages on the full disk: %v", round, next, acknowledged, err)
		}
		if err := os.Remove(foreign); err != nil {
			t.Fatal(err)
		}
		sendUntil(wire.ResponseSuccess, 10*time.Second) // the broker checks the disk every second
		for began := time.Now(); ; time.Sleep(20 * time.Millisecond) {
			ready, code := interop.Readiness(t, p)
			if ready {
				break
			}
			if code != "disk_full" || time.Since(began) > 20*time.Second {
				t.Fatalf("round %d: /readyz with space on the disk: code %q after %v", round, code, time.Since(began))
			}
		}
	}
	if err := p.Stop(syscall.SIGTERM); err != nil {
		t.Errorf("stop: %v\n%s", err, p.Logs())
	}
}

// fillTo grows a file until the file system of dir is percent full.
func fillTo(t *testing.T, dir, path string, percent uint64) {
	t.Helper()
	file, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	block := make([]byte, 1<<20)
	for {
		var use syscall.Statfs_t
		if err := syscall.Statfs(dir, &use); err != nil {
			t.Fatal(err)
		}
		if (use.Blocks-use.Bfree)*100 >= use.Blocks*percent {
			return
		}
		if _, err := file.Write(block); err != nil {
			return // completely full
		}
	}
}
