//go:build measure

package storage

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/store/tiered/objstore"
	"peregrine/wire"
)

var (
	tierForms   = flag.String("tier.forms", "off directory zstd s3", "the configurations to measure")
	tierSizes   = flag.String("tier.sizes", "128 1024", "the sizes of the bodies")
	tierProfile = flag.String("tier.profile", "", "save the broker's profiles in this directory")
)

const tierRounds, tierQueues = 3, 8

// tierBed starts brokers whose tiers are empty.
type tierBed struct {
	t        *testing.T
	binary   string
	endpoint string
	runs     int
}

func newTierBed(t *testing.T) *tierBed {
	binary := interop.PeregrineBinary(t)
	b := &tierBed{t: t, binary: binary}
	if strings.Contains(*tierForms, "s3") {
		_, b.endpoint = startSeaweed(t)
	}
	return b
}

func (b *tierBed) start(form string, more map[string]string) (p *interop.Peregrine, remove func()) {
	b.runs++
	dir, settings := b.t.TempDir(), map[string]string{"peregrine.tierIntervalMs": "2000", "flushCommitLogLeastPages": "0"}
	switch form {
	case "s3":
		settings["peregrine.tier"], settings["peregrine.tierEndpoint"] = fmt.Sprint("s3://", s3Bucket, "/", b.runs), b.endpoint
	case "zstd":
		settings["peregrine.tierCompression"] = "zstd"
		fallthrough
	case "directory":
		settings["peregrine.tier"] = filepath.Join(dir, "tier")
	}
	maps.Copy(settings, more)
	p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: b.binary, Dir: dir, Settings: settings})
	if err != nil {
		b.t.Fatal(err)
	}
	remove = func() { _, _ = p.Stop(syscall.SIGKILL), os.RemoveAll(dir) }
	b.t.Cleanup(remove)
	return p, remove
}

// send runs the load generator and returns the number of messages in its topic.
func (b *tierBed) send(p *interop.Peregrine, flags ...string) (messages int64) {
	if *tierProfile != "" {
		flags = append(flags, "--profile", *tierProfile, "--profile-http", p.HTTPAddr())
	}
	flags = append([]string{"bench", "send", "--keep", "--addr", p.Addr(), "--warmup", "0s", "--queues", fmt.Sprint(tierQueues)}, flags...)
	if out, err := exec.Command(b.binary, flags...).CombinedOutput(); err != nil {
		b.t.Logf("%v: %s", err, out[max(0, len(out)-200):]) // a missed rate does not matter
	}
	c, err := interop.DialRaw(p.Addr())
	for id := int32(0); id < tierQueues && err == nil; id++ {
		var cmd *wire.Command
		var h wire.OffsetResponseHeader
		queue := &wire.TopicQueueRequestHeader{Topic: "PeregrineBench", QueueID: id}
		if cmd, err = c.Call(wire.RequestGetMaxOffset, queue, nil); err == nil {
			err = wire.DecodeHeader(cmd, &h)
		}
		messages += h.Offset
	}
	if err != nil {
		b.t.Fatal(err)
	}
	c.Close()
	return messages
}

func medianOf(values []float64) float64 { return slices.Sorted(slices.Values(values))[len(values)/2] }

// TestMeasureTierCPU reports the broker's CPU per send, until index and tier have the message.
func TestMeasureTierCPU(t *testing.T) {
	b, forms := newTierBed(t), strings.Fields(*tierForms)
	for size := range strings.FieldsSeq(*tierSizes) {
		costs := map[string][]float64{}
		for round := range tierRounds {
			for i := range forms {
				form := forms[(round+i)%len(forms)]
				p, remove := b.start(form, nil)
				messages := b.send(p, "--size", size, "--duration", "3s")
				if form != "off" {
					awaitUpload(t, p)
				}
				testutil.EventuallyWithin(t, time.Minute, "the index", func() bool {
					time.Sleep(50 * time.Millisecond)
					return tierMetric(p, "peregrine_index_behind_bytes") == 0
				})
				_ = p.Stop(syscall.SIGKILL)
				state := p.Process.Cmd.ProcessState
				costs[form] = append(costs[form], float64((state.UserTime()+state.SystemTime()).Microseconds())/float64(messages))
				remove()
			}
		}
		for _, form := range forms {
			t.Logf("%s bytes, %s: %.2f µs per message, %+.0f %%; rounds: %.2f", size, form, medianOf(costs[form]),
				100*(medianOf(costs[form])/medianOf(costs[forms[0]])-1), costs[form])
		}
	}
}

// TestMeasureTierCatchUp compares pulls from the tier with ranged reads of the same objects.
func TestMeasureTierCatchUp(t *testing.T) {
	const fileBytes, rangeBytes = 32 << 20, 1 << 20
	b := newTierBed(t)
	for form := range strings.FieldsSeq(*tierForms) {
		if form == "off" || form == "zstd" {
			continue
		}
		p, remove := b.start(form, map[string]string{"mappedFileSizeCommitLog": fmt.Sprint(fileBytes), "fileReservedTime": "0",
			"deleteCommitLogFilesInterval": "0", "deleteFileBatchMax": "1000"})
		messages := b.send(p, "--size", "4096", "--rate", "30000", "--duration", "4s")
		awaitOffload(t, p, float64(messages*4096/fileBytes))
		cfg := new(config.Config)
		cfg.Tier, cfg.TierEndpoint = p.Options.Settings["peregrine.tier"], p.Options.Settings["peregrine.tierEndpoint"]
		objects, err := objstore.Open(sysio.OS{}, cfg)
		if err != nil {
			t.Fatal(err)
		}
		list, _, err := objects.List(t.Context(), "data", "")
		if err != nil {
			t.Fatal(err)
		}
		sizes := make([]int64, len(list))
		for i, object := range list {
			data, err := objects.Get(t.Context(), object.Name, 0, 64<<20)
			interop.Must(t, err)
			sizes[i] = int64(len(data))
		}
		// rate runs one reader for each queue, and returns MiB/s.
		rate := func(read func(id int, bytes *atomic.Int64) error) float64 {
			var g errgroup.Group
			var bytes atomic.Int64
			began := time.Now()
			for id := range tierQueues {
				g.Go(func() error { return read(id, &bytes) })
			}
			if err := g.Wait(); err != nil {
				t.Fatal(err)
			}
			return float64(bytes.Load()) / (1 << 20) / time.Since(began).Seconds()
		}
		var raw, pulled []float64
		for range tierRounds {
			raw = append(raw, rate(func(id int, bytes *atomic.Int64) error {
				for i := id; i < len(list); i += tierQueues {
					for at := int64(0); at < sizes[i]; at += rangeBytes {
						data, err := objects.Get(t.Context(), list[i].Name, at, rangeBytes)
						if bytes.Add(int64(len(data))); err != nil {
							return err
						}
					}
				}
				return nil
			}))
			if p.Stop(syscall.SIGTERM) != nil || p.Start() != nil { // empties the cache
				t.Fatal(p.Logs())
			}
			if *tierProfile != "" {
				go func() {
					profile, _ := p.Fetch("/debug/pprof/profile?seconds=1")
					_ = os.WriteFile(filepath.Join(*tierProfile, "catchup.pprof"), []byte(profile), 0o600)
				}()
			}
			pulled = append(pulled, rate(func(id int, bytes *atomic.Int64) error {
				c, err := interop.DialRaw(p.Addr())
				if err != nil {
					return err
				}
				defer c.Close()
				for h := interop.PullHeader("PeregrineBench", int32(id), 0); ; {
					cmd, err := c.Pull(h)
					if err != nil || cmd.Code == int32(wire.ResponsePullNotFound) {
						return err
					} else if cmd.Code != 0 {
						return fmt.Errorf("pull: code %d %s", cmd.Code, cmd.Remark)
					}
					var v message.View
					for rest := cmd.Body; message.ParseView(rest, &v) == nil; rest = rest[v.Size:] {
						h.QueueOffset++
					}
					bytes.Add(int64(len(cmd.Body)))
				}
			}))
		}
		t.Logf("%s: pulls %.0f MiB/s, raw reads %.0f MiB/s, ratio %.2f; rounds: %.0f and %.0f", form, medianOf(pulled), medianOf(raw),
			medianOf(pulled)/medianOf(raw), pulled, raw)
		remove()
	}
}
