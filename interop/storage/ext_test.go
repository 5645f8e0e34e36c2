//go:build full

package storage

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"peregrine/internal/message"
	"peregrine/interop"
	"peregrine/wire"
)

// extSettings spread a few messages over many small files.
var extSettings = map[string]string{
	"enableConsumeQueueExt": "true", "mappedFileSizeConsumeQueueExt": "1024", "mappedFileSizeConsumeQueue": "4000",
	"mappedFileSizeCommitLog": "1048576", "messageIndexEnable": "false",
}

const extTopic, extRound = "ExtTopic", 130

// The brokers alternate on a directory with ext files. Both filter by tag, append and accept the
// other's files, after a clean shutdown and after kill -9.
func TestExtFileInterchangeWithApache(t *testing.T) {
	t.Parallel()
	interop.Need(t, "ext files", func() (string, error) { return interop.Tools.ServerClassPath(interop.ApacheVersion) })
	binary, err := interop.Tools.PeregrineBinary(interop.SuiteDir)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	sent := 0
	apache := func(signal syscall.Signal) {
		a, err := interop.StartTestApache(dir, extSettings)
		if err != nil {
			t.Fatal(err)
		}
		if sent == 0 {
			if err := interop.CreateTopic(a.Addr(), extTopic, 1); err != nil {
				t.Error(err)
			}
		}
		sent = sendAndFilter(t, a.Addr(), sent)
		if err := a.Stop(signal); err != nil {
			t.Error(err)
		}
		// Search Apache's logs for missing or unwritable ext units.
		_ = filepath.WalkDir(filepath.Join(dir, "logs"), func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() || !strings.HasSuffix(path, ".log") {
				return err
			}
			text, err := os.ReadFile(path)
			for _, line := range strings.Split(string(text), "\n") {
				if strings.Contains(line, "[BUG]") || strings.Contains(line, "Save consume queue extend fail") ||
					strings.Contains(line, "data is damaged") {
					t.Errorf("Apache logged: %s", line)
				}
			}
			return err
		})
		saveExtFixture(t, dir, sent)
	}
	peregrine := func(signal syscall.Signal) {
		p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir, Settings: extSettings})
		if err != nil {
			t.Fatal(err)
		}
		sent = sendAndFilter(t, p.Addr(), sent)
		if err := p.Stop(signal); err != nil {
			t.Error(err)
		}
		verifyDirectory(t, binary, filepath.Join(dir, "store"))
	}
	apache(syscall.SIGTERM)
	peregrine(syscall.SIGTERM)
	apache(syscall.SIGKILL)
	peregrine(syscall.SIGKILL)
	apache(syscall.SIGTERM)
}

// saveExtFixture copies the directory to $EXT_FIXTURE, if set, after Apache's first run. This
// generates the fixture of the store's tests.
func saveExtFixture(t *testing.T, dir string, sent int) {
	to := os.Getenv("EXT_FIXTURE")
	if to == "" || sent != extRound {
		return
	}
	if err := os.CopyFS(to, os.DirFS(filepath.Join(dir, "store"))); err != nil {
		t.Error(err)
	}
}

func verifyDirectory(t *testing.T, binary, store string) {
	t.Helper()
	var out bytes.Buffer
	cmd := interop.Command(store, binary, "dump", "--verify", "--store", store, "messageIndexEnable=false")
	cmd.Stdout, cmd.Stderr = &out, &out
	if err := cmd.Run(); err != nil {
		t.Errorf("dump --verify: %v\n%s", err, out.String())
	}
}

// sendAndFilter appends extRound messages with three tags, reads the whole queue by each tag and
// returns the new message count.
func sendAndFilter(t *testing.T, addr string, count int) int {
	t.Helper()
	c, err := interop.DialRaw(addr)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for i := count; i < count+extRound; i++ {
		resp, err := c.Send(interop.SendHeader(extTopic, 0, "TAGS\x01"+extTag(i)+"\x02UNIQ_KEY\x01"+fmt.Sprintf("%032X", i)+"\x02"),
			[]byte(fmt.Sprint("body ", i)))
		if err != nil || resp.Code != 0 {
			t.Fatalf("send %d: %v, %+v", i, err, resp)
		}
	}
	count += extRound
	for tag := range 3 {
		var got []int64
		for next := int64(0); next < int64(count); {
			h := interop.PullHeader(extTopic, 0, next)
			h.Subscription = []byte(extTag(tag))
			resp, err := c.Pull(h)
			if err != nil {
				t.Fatal(err)
			}
			var ph wire.PullMessageResponse
			if err := ph.Decode(resp); err != nil {
				t.Fatal(err)
			}
			code := wire.ResponseCode(resp.Code)
			if code == wire.ResponsePullNotFound {
				continue // not dispatched yet
			}
			if code != wire.ResponseSuccess && code != wire.ResponsePullRetryImmediately {
				t.Fatalf("pull at %d: code %d %s", next, resp.Code, resp.Remark)
			}
			for body := resp.Body; code == wire.ResponseSuccess && len(body) > 0; {
				var v message.View
				if err := message.ParseView(body, &v); err != nil {
					t.Fatal(err)
				}
				got = append(got, int64(v.QueueOffset))
				body = body[v.Size:]
			}
			next = ph.NextBeginOffset
		}
		want := 0
		for i := tag; i < count; i += 3 {
			if want >= len(got) || got[want] != int64(i) {
				t.Fatalf("tag %s: got offsets %v, want element %d to be %d", extTag(tag), got, want, i)
			}
			want++
		}
		if want != len(got) {
			t.Fatalf("tag %s: got %d messages, want %d", extTag(tag), len(got), want)
		}
	}
	return count
}

func extTag(i int) string { return fmt.Sprint("Tag", i%3) }
