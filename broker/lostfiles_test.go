package broker_test

import (
	"archive/zip"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/internal/sysio"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

const configPath = "/s/config/"

// stateFiles returns the files in the config directory.
func stateFiles() []string {
	return []string{"topics.json", "subscriptionGroup.json", "consumerOffset.json", "delayOffset.json"}
}

// populatedStore is a directory with three topics, a group with an offset and a delivered delayed
// message, closed cleanly.
func populatedStore(t *testing.T) *faultfs.FS {
	t.Helper()
	disk := faultfs.New()
	b := Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.CreateTopic("Kept", 8)
	c.CreateTopic("One", 1)
	c.CreateTopic("Empty", 4)
	c.MustSend(SendHeader("Kept", 0, ""), []byte("first"))
	c.MustSend(SendHeader("Kept", 5, ""), []byte("sixth"))
	c.MustSend(SendHeader("One", 0, "DELAY\x011\x02"), []byte("delayed"))
	c.Drain("One", 0, 0, 1)
	b.Parts().Groups.LookupOrCreate(account.None, "g")
	if cmd := c.Call(wire.RequestUpdateConsumerOffset,
		&wire.UpdateConsumerOffsetRequestHeader{ConsumerGroup: "g", Topic: "Kept", QueueID: 5, CommitOffset: 1}, nil); cmd.Code != 0 {
		t.Fatalf("commit: %d %s", cmd.Code, cmd.Remark)
	}
	if !b.Shutdown() {
		t.Fatal("the stop was not clean")
	}
	return disk
}

// overwrite replaces a file's content, or removes the file if content is nil.
func overwrite(t *testing.T, disk *faultfs.FS, path string, content []byte) {
	t.Helper()
	err := disk.Remove(path)
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	if err == nil && content != nil {
		err = sysio.AtomicWriteFile(disk, path, content, false)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// With any state file lost or corrupt, with or without its backup, the broker starts, serves all
// messages and logs the file. The next start is silent.
func TestLostStateFilesCostNoMessages(t *testing.T) {
	t.Parallel()
	kept := populatedStore(t)
	variants := map[string]func(good []byte) []byte{
		"empty":  func([]byte) []byte { return []byte{} },
		"half":   func(good []byte) []byte { return good[:len(good)/2] },
		"zeros":  func(good []byte) []byte { return make([]byte, len(good)) },
		"gone":   func([]byte) []byte { return nil },
		"object": func([]byte) []byte { return []byte("{}") },
	}
	backups := map[string]func(good []byte) []byte{
		"good": func(good []byte) []byte { return good }, "none": variants["gone"], "half": variants["half"],
	}
	for _, name := range stateFiles() {
		good, err := sysio.ReadFile(kept, configPath+name)
		if err != nil {
			t.Fatal(err)
		}
		for variant, corruption := range variants {
			for backup, rest := range backups {
				if quick := testutil.Scale(true, false); quick && (variant != "half" || backup == "half") &&
					(variant != "gone" || backup != "none") {
					continue
				}
				t.Run(fmt.Sprintf("%s %s, backup %s", name, variant, backup), func(t *testing.T) {
					disk := kept.Kill()
					overwrite(t, disk, configPath+name, corruption(good))
					overwrite(t, disk, configPath+name+".bak", rest(good))
					b := Start(t, OnDiskAt(disk, "/s"), With(SmallFiles, "autoCreateTopicEnable=false",
						"autoCreateSubscriptionGroup=false"))
					if text := b.Log.String(); !strings.Contains(text, configPath+name) {
						t.Errorf("the log does not name the file: %s", text)
					}
					c := Dial(t, b.Addr, wire.EncodingJSON)
					if got := c.Drain("Kept", 5, 0, 1); got[0] != "sixth" {
						t.Errorf("queue 5 holds %q", got)
					}
					c.MustSend(SendHeader("Kept", 5, ""), []byte("next"))
					c.MustSend(SendHeader("One", 0, ""), []byte("after the delayed one"))
					if got := c.Drain("One", 0, 0, 2); got[1] != "after the delayed one" {
						t.Errorf("the delayed message was redelivered: %q", got)
					}
					if b.Parts().Groups.Find("g") == nil {
						t.Error("the group is not known any more")
					}
					if _, known := b.Parts().Offsets.Query([]byte("g"), []byte("Kept"), 5); !known {
						t.Error("the offset was not read from the log")
					}
					if config := b.Parts().Topics.Find("Kept").Config(); config.Perm != 6 || config.ReadQueueNums < 6 ||
						config.WriteQueueNums < 6 {
						t.Errorf("%+v", config)
					}
					if config := b.Parts().Topics.Find("SCHEDULE_TOPIC_XXXX").Config(); config.WriteQueueNums != 18 {
						t.Errorf("%+v", config)
					}
					b.Shutdown()
					b = Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
					if text := b.Log.String(); strings.Contains(text, configPath) {
						t.Errorf("the next start logged %s", text)
					}
					b.Shutdown()
				})
			}
		}
	}
}

// Neither the first start nor a clean restart warns about state files.
func TestNormalStartLogsNoLostStateFiles(t *testing.T) {
	t.Parallel()
	disk := populatedStore(t)
	b := Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
	if text := b.Log.String(); text != "" {
		t.Errorf("after a clean stop: %s", text)
	}
	b.Shutdown()
	disk = faultfs.New()
	b = Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.MustSend(SendHeader("Kept", 0, ""), []byte("first"))
	if text := b.Log.String(); text != "" {
		t.Errorf("the first start: %s", text)
	}
	for _, name := range stateFiles() { // they must exist before a possible kill -9
		for until := time.Now().Add(10 * time.Second); ; time.Sleep(time.Millisecond) {
			if _, err := disk.Stat(configPath + name); err == nil {
				break
			} else if time.Now().After(until) {
				t.Fatal(err)
			}
		}
	}
}

// A topic that Apache deleted leaves its records in the log. Only topics.json distinguishes it from
// one whose queues were lost.
func TestTopicsFileIdentifiesDeletedTopics(t *testing.T) {
	t.Parallel()
	for _, lost := range []bool{false, true} {
		disk := populatedStore(t)
		for _, name := range []string{"peregrine.state", "consumequeue/One/0/00000000000000000000"} {
			if err := disk.Remove("/s/" + name); err != nil {
				t.Fatal(err)
			}
		}
		if err := errors.Join(disk.Remove("/s/consumequeue/One/0"), disk.Remove("/s/consumequeue/One")); err != nil {
			t.Fatal(err)
		}
		good, err := sysio.ReadFile(disk, configPath+"topics.json")
		if err != nil {
			t.Fatal(err)
		}
		overwrite(t, disk, configPath+"topics.json.bak", nil)
		if lost {
			overwrite(t, disk, configPath+"topics.json", nil)
		} else {
			overwrite(t, disk, configPath+"topics.json", []byte(strings.ReplaceAll(string(good), `"One"`, `"Other"`)))
		}
		b := Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
		if there := b.Parts().Topics.Find("One") != nil; there != lost {
			t.Errorf("topics.json lost: %v; the topic is there: %v", lost, there)
		}
		b.Shutdown()
	}
}

// Out-of-range topic settings are replaced and logged. Apache RocketMQ loads such a topic, but
// sends to it fail.
func TestOutOfRangeTopicSettingsAreReplaced(t *testing.T) {
	t.Parallel()
	disk := populatedStore(t)
	good, err := sysio.ReadFile(disk, configPath+"topics.json")
	if err != nil {
		t.Fatal(err)
	}
	text := string(good)
	for _, topic := range []struct{ name, from, to string }{
		{"Kept", `"readQueueNums":8`, `"readQueueNums":-4`}, {"Kept", `"writeQueueNums":8`, `"writeQueueNums":2000000000`},
		{"Empty", `"perm":6`, `"perm":-1`}, {"One", `"writeQueueNums":1`, `"writeQueueNums":0`}, // 0 is valid
	} {
		at := strings.Index(text, `"`+topic.name+`":{`)
		text = text[:at] + strings.Replace(text[at:], topic.from, topic.to, 1)
	}
	overwrite(t, disk, configPath+"topics.json", []byte(text))
	b := Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
	lines := b.Log.String()
	for _, want := range []string{"topic=Kept field=readQueueNums stored=-4 taken=16",
		"topic=Kept field=writeQueueNums stored=2000000000 taken=65536",
		"topic=Empty field=perm stored=-1 taken=6", "file=" + configPath + "topics.json"} {
		if !strings.Contains(lines, want) {
			t.Errorf("the log lacks %s:\n%s", want, lines)
		}
	}
	if strings.Count(lines, "out-of-range topic setting") != 3 {
		t.Error(lines)
	}
	c := Dial(t, b.Addr, wire.EncodingJSON)
	if got := c.Drain("Kept", 5, 0, 1); got[0] != "sixth" {
		t.Errorf("queue 5 holds %q", got)
	}
	for field, h := range map[string]wire.CreateTopicRequestHeader{
		"readQueueNums":  {ReadQueueNums: -4, WriteQueueNums: 1, Perm: 6},
		"writeQueueNums": {ReadQueueNums: 1, WriteQueueNums: 65537, Perm: 6},
		"perm":           {ReadQueueNums: 1, WriteQueueNums: 1, Perm: 64},
	} {
		h.Topic, h.DefaultTopic, h.TopicFilterType = "Made", "TBW102", "SINGLE_TAG"
		if cmd := c.Call(wire.RequestUpdateAndCreateTopic, &h, nil); wire.ResponseCode(cmd.Code) != wire.ResponseInvalidParameter ||
			!strings.Contains(string(cmd.Remark), field) {
			t.Errorf("%s: code %d %s", field, cmd.Code, cmd.Remark)
		}
	}
	b.Shutdown()
	b = Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
	if lines := b.Log.String(); lines != "" {
		t.Errorf("the next start logged %s", lines)
	}
}

// Invalid consumer offsets that Apache accepts do not prevent a start and are preserved in the
// file.
func TestInvalidConsumerOffsetsArePreserved(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	if err := disk.MkdirAll("/s/config", os.ModePerm); err != nil {
		t.Fatal(err)
	}
	overwrite(t, disk, configPath+"consumerOffset.json", []byte(`{"offsetTable":{"T@g":{-1:3,0:7,70000:5},"nogroup":{0:9}}}`))
	for range 2 {
		b := Start(t, OnDiskAt(disk, "/s"), With(SmallFiles))
		for _, want := range []string{"queue=-1", "queue=70000", "entry=nogroup"} {
			if lines := b.Log.String(); !strings.Contains(lines, want) {
				t.Errorf("the log lacks %s: %s", want, lines)
			}
		}
		if offset, ok := b.Parts().Offsets.Query([]byte("g"), []byte("T"), 0); !ok || offset != 7 {
			t.Errorf("offset %d %v", offset, ok)
		}
		b.Shutdown()
		data, err := sysio.ReadFile(disk, configPath+"consumerOffset.json")
		if err != nil {
			t.Fatal(err)
		}
		for _, want := range []string{`"-1":3`, `"0":7`, `"70000":5`, `"nogroup":{`} {
			if !strings.Contains(string(data), want) {
				t.Errorf("the file lacks %s: %s", want, data)
			}
		}
	}
}

// storeWithCopiedPop returns a disk with a store that release 0.7.0 has written. Group p has popped
// the message "copied" of topic T, which exists only as a copy because its log file has expired.
func storeWithCopiedPop(t *testing.T) *faultfs.FS {
	archive, err := zip.OpenReader("testdata/popped-copy-0.7.0.zip")
	testutil.Must(t, err)
	defer archive.Close()
	disk := faultfs.New()
	for _, f := range archive.File {
		if f.FileInfo().IsDir() {
			continue
		}
		content, err := fs.ReadFile(archive, f.Name)
		testutil.Must(t, err)
		testutil.Must(t, disk.MkdirAll(filepath.Dir("/data/"+f.Name), sysio.DirMode))
		testutil.Must(t, sysio.ReplaceWith(disk, "/data/"+f.Name, sysio.FileMode, content))
	}
	return disk
}

func TestCopyOfAPoppedMessageFromRelease070IsDelivered(t *testing.T) {
	t.Parallel()
	// The clock of this machine may be before the end of the invisible time.
	b := Start(t, OnDisk(SkewedMachine{FS: storeWithCopiedPop(t), Ahead: time.Until(time.Date(2027, 1, 11, 0, 0, 0, 0, time.UTC))}),
		With(pendingSettings...))
	b.Connect().ExpectPop(PopHeader("p", "T", 10_000), "copied'")
}

func TestLostPopStateIsALossIfItLedToCopies(t *testing.T) {
	t.Parallel()
	const path = "/data/config/popState.bin"
	for name, content := range map[string][]byte{"corrupt": []byte("not a snapshot"), "missing": nil} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			disk := storeWithCopiedPop(t)
			overwrite(t, disk, path, content)
			b := Start(t, OnDisk(disk), With(pendingSettings...))
			for range 2 {
				b.Restart(disk)
				if losses := b.Store.Losses().List(); len(losses) != 1 || !strings.Contains(losses[0], "the POP state is lost") {
					t.Errorf("the losses are %q", losses)
				}
			}
			kept, _ := sysio.ReadFile(disk, path+".damaged")
			testutil.Equal(t, "the file that is kept", string(kept), string(content))
		})
	}
}
