package cpuprofile

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"peregrine/bench/cpuprofile/profiletest"

	"github.com/google/pprof/profile"
)

func gzipped(p *profile.Profile) *bytes.Buffer {
	var b bytes.Buffer
	_ = p.Write(&b)
	return &b
}

func TestProfileIsSummarized(t *testing.T) {
	p, err := Read(gzipped(profiletest.Of(profiletest.Example, 1)))
	if err != nil {
		t.Fatal(err)
	}
	costs := []Cost{{"syscall.Syscall", "gnet.run", 0.5}, {"wire.get", "", 0.2999}, {"syscall.Syscall", "flush.sync", 0.2},
		{"runtime. <i>rare", "", 0.0001}}
	if p.Sampled != 10_000 || !slices.Equal(p.Top, costs) {
		t.Errorf("%+v", p)
	}
	const flame = `{"name":"all","ns":10000,"children":[{"name":"gnet.run","ns":7999,"children":[` +
		`{"name":"unix.Write","ns":5000,"std":true,"children":[{"name":"syscall.Syscall","ns":5000,"std":true}]},` +
		`{"name":"wire.Decode","ns":2999,"children":[{"name":"wire.get","ns":2999}]}]},` +
		`{"name":"flush.sync","ns":2000,"children":[{"name":"syscall.Syscall","ns":2000,"std":true}]}]}`
	if got, _ := json.Marshal(p.Flame); string(got) != flame {
		t.Errorf("%s", got)
	}
}

func TestUselessProfilesAreRejected(t *testing.T) {
	var large bytes.Buffer
	w, _ := gzip.NewWriterLevel(&large, gzip.BestSpeed)
	_, _ = w.Write(make([]byte, bytesMax+1))
	_ = w.Close()
	heap := profiletest.Of(profiletest.Example, 1)
	heap.SampleType[1].Type = "inuse_space"
	deep := profiletest.Of(map[string]int64{strings.Repeat("f+", stackDepthMax) + "f": 1}, 1)
	deep.Sample = slices.Repeat(deep.Sample, framesMax/stackDepthMax+1)
	for want, data := range map[string]*bytes.Buffer{"bytes": &large, "no CPU times": gzipped(heap), "frames": gzipped(deep),
		"no samples": gzipped(profiletest.Of(nil, 1)), "gzip": bytes.NewBufferString("<html>a login page</html>")} {
		if _, err := Read(data); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %q", err, want)
		}
	}
}

func FuzzProfile(f *testing.F) {
	var seed bytes.Buffer
	_ = profiletest.Of(profiletest.Example, 1).WriteUncompressed(&seed)
	f.Add(seed.Bytes())
	f.Fuzz(func(t *testing.T, data []byte) {
		p, err := summarize(data)
		if err != nil {
			return
		}
		if _, err := json.Marshal([]any{p, p.Flame}); err != nil || len(p.Top) == 0 {
			t.Errorf("%+v, %v", p, err)
		}
	})
}

func TestSampleCountsForTheInnermostStage(t *testing.T) {
	const loop = " peregrine/netio.(*Loop).serve github.com/panjf2000/gnet/v2.(*eventloop).run"
	const request = " peregrine/broker/front/gateway.handler.Frame" + loop
	for stack, want := range map[string]string{
		"syscall.Syscall6 peregrine/netio.sendBytes crypto/tls.(*Conn).Write" + loop:                      "sockets",
		"crypto/internal/fips140/aes.encrypt crypto/tls.(*Conn).Write" + loop:                             "TLS",
		"crypto/sha1.block peregrine/broker/tables/acl.(*Table).verify" + request:                         "access control",
		"peregrine/wire.(*Decoder).Decode" + request:                                                      "requests",
		"syscall.Syscall6 peregrine/store/commitlog.(*CommitLog).Append" + request:                        "append",
		"syscall.Syscall6 peregrine/store/commitlog.(*CommitLog).StartSync" + request:                     "sync",
		"peregrine/internal/message.GetProperty peregrine/broker/filter.eval peregrine/broker/fetch.scan": "filters",
		"peregrine/store/consumequeue.(*Cursor).Next peregrine/broker/fetch.scan" + request:               "delivery",
		"peregrine/store/consumequeue.(*Queue).AppendUnits peregrine/dispatch.run peregrine/flush.run":    "queues",
		"peregrine/internal/message.JavaHash peregrine/dispatch.(*Indexer).add":                           "index",
		"syscall.Syscall net.(*conn).Write peregrine/broker/replica/ha.(*sender).run":                     "replication",
		"runtime.scanobject runtime.gcAssistAlloc runtime.mallocgc" + request:                             "garbage collector",
		"runtime.futex": "other",
	} {
		p, err := Read(gzipped(profiletest.Of(map[string]int64{stack: 1}, 1)))
		if err != nil || len(p.Stages) != 1 || p.Stages[0].Name != want || p.Stages[0].Share != 1 {
			t.Errorf("%s: %+v, %v; want %s", stack, p.Stages[0].Stage, err, want)
		}
	}
}

// A function that is renamed or moved would silently count for the stage of its caller.
func TestListedFunctionsExist(t *testing.T) {
	for _, s := range stages {
		for prefix := range strings.FieldsSeq(s.functions) {
			if !strings.HasPrefix(prefix, "/") {
				continue
			}
			dir, function, _ := strings.Cut(prefix, ".")
			receiver, method, _ := strings.Cut(strings.TrimPrefix(function, "(*"), ")")
			declaration := regexp.MustCompile(`(?m)^func \(\w+ \*` + receiver + `\) ` + strings.TrimPrefix(method, "."))
			files, _ := filepath.Glob("../.." + strings.TrimSuffix(dir, "/") + "/*")
			if !slices.ContainsFunc(files, func(file string) bool {
				source, _ := os.ReadFile(file)
				return function == "" || declaration.Match(source)
			}) {
				t.Errorf("the stage %s lists %s, which does not exist", s.Name, prefix)
			}
		}
	}
}
