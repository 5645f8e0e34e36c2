package broker_test

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/store/inspect"
	"peregrine/store/kv/pebbledb"
	"peregrine/store/kvqueue"
	"peregrine/wire"
)

// kindFixture is an expected.json of testdata/kinds.
type kindFixture struct {
	Config map[string]json.RawMessage
	Queues map[string]map[int32]struct {
		MinOffset, MaxOffset int64
		Messages             [][]any
		NotCompared          []string
	}
	ConsumerOffsets map[string]map[string]map[int32]int64
	Steps           []struct {
		Why, Op        string
		With           kindStep
		Answer, Wanted any
	}
}

// readExpectations reads the file that belongs to an archive.
func readExpectations(t *testing.T, archive string) (f kindFixture) {
	t.Helper()
	text, err := os.ReadFile(strings.TrimSuffix(archive, "tar.gz") + "expected.json")
	if err = cmp.Or(err, json.Unmarshal(text, &f)); err != nil {
		t.Fatal(err)
	}
	return f
}

type kindStep struct {
	Topic, Tags, Key string
	Queue, Count     int32
	Offset, Position int64
	Code             wire.RequestCode
	Fields           map[string]json.RawMessage
	Keep             []string
	Body             any
	Properties       map[string]any
}

func bodyHash(body []byte) string { return fmt.Sprintf("%x", sha256.Sum256(body))[:16] }

func unquote(text json.RawMessage) string {
	if s, err := strconv.Unquote(string(text)); err == nil {
		return s
	}
	return string(text)
}

// expectJSON compares got with a decoded JSON value.
func expectJSON(t *testing.T, what string, got, want any) {
	t.Helper()
	var decoded, wanted any
	gotText, _ := json.Marshal(got)
	wantText, _ := json.Marshal(want)
	if json.Unmarshal(gotText, &decoded) != nil || json.Unmarshal(wantText, &wanted) != nil || !reflect.DeepEqual(decoded, wanted) {
		t.Errorf("%s:\n got %s\nwant %s", what, gotText, wantText)
	}
}

func field(cmd *wire.Command, name string) any {
	if value, ok := cmd.GetExt(name); ok {
		return string(value)
	}
	return nil
}

// answerStep performs a step and returns the result in the shape of the fixture.
func answerStep(b *Broker, c *Client, op string, s kindStep) any {
	b.Settle()
	h := PullHeader(s.Topic, s.Queue, s.Offset, "*")
	if s.Tags != "" {
		h.Subscription = []byte(s.Tags)
	}
	if s.Count > 0 {
		h.MaxMsgNums = s.Count
	}
	result := Object{}
	switch op {
	case "pull":
		cmd, list := c.Pull(h), [][]any{}
		for _, v := range Records(c.T, cmd.Body) {
			list = append(list, []any{v.QueueOffset, v.SysFlag, bodyHash(v.Body)})
		}
		next, _ := field(cmd, "nextBeginOffset").(string)
		return Object{"code": cmd.Code, "next": json.Number(cmp.Or(next, "-1")), "records": list}
	case "properties":
		for _, name := range s.Keep {
			value, _ := message.GetProperty(Records(c.T, c.Pull(h).Body)[0].Properties, name)
			result[name] = string(value)
		}
		return []any{result}
	case "recordcrc":
		body, list := c.Pull(h).Body, []bool{}
		for _, v := range Records(c.T, body) {
			list, body = append(list, v.HasPropertyCRC() && v.CheckPropertyCRC(body)), body[v.Size:]
		}
		return list
	case "view":
		cmd, hashes := c.Call(wire.RequestViewMessageByID, &wire.ViewMessageRequestHeader{Offset: s.Position}, nil), []string{}
		for _, v := range Records(c.T, cmd.Body) {
			hashes = append(hashes, bodyHash(v.Body))
		}
		return Object{"code": cmd.Code, "bodies": hashes}
	case "query":
		awaitIndex(b)
		code, bodies := queryKey(c, s.Topic, s.Key, false)
		hashes := []string{}
		for _, body := range bodies {
			hashes = append(hashes, bodyHash([]byte(body)))
		}
		return Object{"code": code, "bodies": hashes}
	case "send":
		header := SendHeader(s.Topic, s.Queue, string(EncodeProperties(s.Properties)))
		text, single := s.Body.(string)
		body := []byte(text)
		if header.Batch = !single; header.Batch {
			for _, e := range s.Body.([]any) {
				body = message.AppendBatchElement(body, 0, []byte(e.([]any)[0].(string)), EncodeProperties(e.([]any)[1].(Object)))
			}
		}
		cmd := c.Send(header, body)
		for _, name := range []string{"queueOffset", "batchUniqId"} {
			if value := field(cmd, name); value != nil {
				result[name] = value
			}
		}
		result["code"] = cmd.Code
		return result
	}
	fields := map[string]string{}
	for name, value := range s.Fields {
		fields[name] = unquote(value)
	}
	header, _ := json.Marshal(Object{"code": s.Code, "opaque": c.Next(), "extFields": fields})
	size := uint32(len(header))
	c.Write(append(binary.BigEndian.AppendUint32(binary.BigEndian.AppendUint32(nil, size+4), size), header...))
	cmd, body := c.Receive(), Object{}
	_ = json.Unmarshal(cmd.Body, &body)
	for _, name := range s.Keep {
		if result[name] = body[name]; op == "request" {
			result[name] = field(cmd, name)
		}
	}
	result["code"] = cmd.Code
	return result
}

func (f *kindFixture) checkQueues(t *testing.T, b *Broker, c *Client) {
	for topic, queues := range f.Queues {
		for id, want := range queues {
			state, got := b.Monitor().Queues(topic, int32(id)+1)[id], [][]any{}
			firstDiffers := int64(state.First) != want.MinOffset && !slices.Contains(want.NotCompared, "minOffset")
			if firstDiffers || int64(state.End) != want.MaxOffset {
				t.Errorf("%s-%d has offsets %+v, want %d to %d", topic, id, state, want.MinOffset, want.MaxOffset)
			}
			for next, tries := int64(0), 0; next < want.MaxOffset && tries < 1000; tries++ {
				cmd := c.Pull(PullHeader(topic, id, next, "*"))
				for _, v := range Records(t, cmd.Body) {
					got = append(got, []any{v.QueueOffset, v.PhyOffset, v.Size, bodyHash(v.Body)})
					if i := len(got) - 1; slices.Contains(want.NotCompared, "commitLogOffset") && i < len(want.Messages) {
						got[i][1] = want.Messages[i][1]
					}
				}
				_, next, _ = PullResult(t, cmd)
			}
			expectJSON(t, fmt.Sprint(topic, "-", id), got, want.Messages)
		}
	}
	for group, topics := range f.ConsumerOffsets {
		for topic, queues := range topics {
			for id, want := range queues {
				if got, _ := b.Parts().Offsets.Query([]byte(group), []byte(topic), message.QueueID(id)); int64(got) != want {
					t.Errorf("%s is at %d of %s-%d, want %d", group, got, topic, id, want)
				}
			}
		}
	}
}

// verifyStore returns the faults that dump --verify finds.
func verifyStore(t *testing.T, dir string, slots, items int) (faults []string) {
	t.Helper()
	fsys, err := kvqueue.Snapshot(sysio.OS{}, dir, pebbledb.Open)
	if err != nil {
		t.Fatal(err)
	}
	defer fsys.Close()
	more, _ := filepath.Glob(dir + "/log-*")
	d, err := inspect.Open(inspect.Options{FS: fsys, Root: dir, MoreLogDirs: more, IndexSlots: slots, IndexItems: items})
	if err == nil {
		_, err = d.Verify(inspect.VerifyOptions{Found: func(f inspect.Finding) {
			if f.Level == inspect.Fault {
				faults = append(faults, f.File+": "+f.What)
			}
		}})
	}
	if err != nil {
		t.Fatal(err)
	}
	return faults
}

// Apache's directories are served as it serves them, at the takeover and after a restart.
func TestKindFixtures(t *testing.T) {
	files, _ := filepath.Glob("testdata/kinds/*.tar.gz")
	if len(files) == 0 {
		t.Fatal("no fixtures")
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			f := readExpectations(t, file)
			settings := []string{"fileReservedTime=876000", "brokerName=broker-a"}
			dir := testutil.Unpack(t, file, t.TempDir())
			placeholders := strings.NewReplacer("store/", dir+"/", "{peerPort}", "40911")
			for key, value := range f.Config {
				settings = append(settings, key+"="+placeholders.Replace(unquote(value)))
			}
			for run := range 3 {
				if faults := verifyStore(t, dir, 200, 1000); len(faults) > 0 {
					t.Errorf("before run %d: %q", run, faults)
				}
				if run == 2 {
					break
				}
				b := Start(t, InDir(dir), With(settings...))
				c := Dial(t, b.Addr, wire.EncodingJSON)
				f.checkQueues(t, b, c)
				if report := b.Store.Recovery(); report.FullScan != (run == 0) || report.TruncatedUnits > 0 || report.CorruptCount > 0 {
					t.Errorf("run %d: %+v", run, report)
				}
				for _, step := range f.Steps[:run*len(f.Steps)] {
					if step.Wanted != nil {
						step.Answer = step.Wanted
					}
					expectJSON(t, step.Why, answerStep(b, c, step.Op, step.With), step.Answer)
				}
				b.Shutdown()
			}
		})
	}
}
