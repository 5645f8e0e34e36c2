//go:build full

package storage

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/store/tiered"
	"peregrine/store/tiered/objstore"
	"peregrine/wire"
)

// The Java client consumes from SeaweedFS, before and after the broker's disk is lost.
func TestTierOnSeaweedFS(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	classPath := interop.Need(t, "tier", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	binary := interop.Need(t, "tier", func() (string, error) { return interop.Tools.PeregrineBinary(interop.SuiteDir) })
	weed, endpoint := startSeaweed(t)
	values := map[string]string{"brokerName": "broker-a", "peregrine.tier": "s3://" + s3Bucket + "/a", "peregrine.tierEndpoint": endpoint,
		"peregrine.tierIntervalMs": "200", "mappedFileSizeCommitLog": "4194304", "fileReservedTime": "0", "maxHashSlotNum": "10000",
		"maxIndexNum": "40000", "flushCommitLogLeastPages": "0", "messageDelayLevel": "1s 1s 1s 1s"}
	var p *interop.Peregrine
	start := func(dir string) {
		t.Helper()
		started, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: binary, Dir: dir, Settings: values})
		if err != nil {
			t.Fatal(err)
		}
		p = started
		t.Cleanup(func() {
			if _ = started.Stop(syscall.SIGKILL); t.Failed() {
				t.Log(started.Logs())
			}
		})
	}
	sent := 0
	send := func(n int) {
		t.Helper()
		c, err := interop.DialRaw(p.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		for end := sent + n; sent < end; sent++ {
			h := interop.SendHeader("Tiered", int32(sent%4), fmt.Sprintf("KEYS\x01%d\x02UNIQ_KEY\x01%032X\x02", sent, sent))
			if cmd, err := c.Send(h, make([]byte, 4000)); err != nil || cmd.Code != 0 {
				t.Fatalf("send: %v, %v", cmd, err)
			}
		}
	}
	consume := func(group string) {
		t.Helper()
		dir := t.TempDir()
		if out, err := interop.Command(dir, "java", "-Drocketmq.log.root="+dir, "-cp", classPath,
			filepath.Join(interop.Tools.Root, "java", "Tier.java"), p.NameServer(), group,
			strconv.Itoa(sent)).CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, out[max(0, len(out)-4000):])
		}
		if n := tierMetric(p, "peregrine_tier_received_bytes_total"); n < 8<<20 {
			t.Errorf("%v bytes were read from the tier", n)
		}
	}
	// run runs a command with the broker's settings. A change is a setting or a variable.
	run := func(words, dir, change string, code int, text string) {
		t.Helper()
		cmd, settings := interop.Command(dir, binary, append(strings.Fields(words), "--store", filepath.Join(dir, "store"))...),
			maps.Clone(values)
		if key, value, _ := strings.Cut(change, "="); strings.HasPrefix(key, "AWS_") {
			cmd.Env = append(cmd.Env, change)
		} else if key != "" {
			settings[key] = value
		}
		for key, value := range settings {
			cmd.Args = append(cmd.Args, key+"="+value)
		}
		if out, _ := cmd.CombinedOutput(); code >= 0 && cmd.ProcessState.ExitCode() != code || !strings.Contains(string(out), text) {
			t.Fatalf("%s with %s: exit code %d, want %d and %q:\n%s", words, change, cmd.ProcessState.ExitCode(), code, text, out)
		}
	}

	start(t.TempDir())
	send(3000)
	awaitOffload(t, p, 2)
	consume("before")

	// While the service hangs, sends go on and the broker restarts.
	interop.FreezeProcess(t, weed.Pid())
	send(100)
	if err := p.Stop(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if err := p.Start(); err != nil || tierMetric(p, "peregrine_tier_behind_bytes") < 400_000 {
		t.Fatalf("%v; %v bytes behind", err, tierMetric(p, "peregrine_tier_behind_bytes"))
	}
	if err := syscall.Kill(weed.Pid(), syscall.SIGCONT); err != nil {
		t.Fatal(err)
	}
	awaitUpload(t, p)
	if err := p.Stop(syscall.SIGKILL); err != nil || os.RemoveAll(p.StoreDir()) != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	port, _ := interop.FreePorts(-2, 1)
	serve := fmt.Sprint("serve --http off peregrine.namesrvListen=off peregrine.grpcListen=off bindAddress=127.0.0.1 listenPort=", port)
	run(serve, dir, "", 3, "run peregrine restore")
	for _, words := range []string{serve, "restore"} {
		run(words, dir, "AWS_SECRET_ACCESS_KEY=wrong", 3, "access denied")
		run(words, dir, "brokerName=broker-b", 3, "belongs to broker broker-a")
		run(words, dir, "peregrine.tier=s3://missing/a", 3, "the bucket does not exist")
	}
	run("doctor", dir, "brokerName=broker-b", 1, "belongs to broker broker-a")
	if left, _ := os.ReadDir(dir); len(left) > 0 {
		t.Fatalf("the failures have left %v", left)
	}
	run("restore", dir, "", 0, "restoring the log: 100%")
	run("restore", dir, "", 3, "is not empty")
	start(dir)
	send(100)
	consume("after")
	c, err := interop.DialRaw(p.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := interop.CallOK(c, wire.RequestDeleteTopicInBroker, &wire.TopicRequestHeader{Topic: "Tiered"}, ""); err != nil {
		t.Fatal(err)
	}
	deletions := `peregrine_tier_requests_total{request="delete"}`
	before := tierMetric(p, deletions)
	testutil.EventuallyWithin(t, time.Minute, "the garbage collection", func() bool { return tierMetric(p, deletions) > before })
	if err := p.Stop(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	run("doctor", dir, "", -1, "has the log of broker broker-a")
	run("dump tier --verify", dir, "", 0, "\n0 findings")
	run("dump --verify", dir, "", 0, "\n0 findings")
}

// The bucket must end without versions, and without the markers that hide them.
func TestVersionedBucketOnSeaweedFS(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	_, endpoint := startSeaweed(t)
	ctx := t.Context()
	client, err := minio.New(strings.TrimPrefix(endpoint, "http://"), &minio.Options{Creds: credentials.NewStaticV4(s3Key, s3Secret, "")})
	interop.Must(t, err)
	cfg := new(config.Config)
	cfg.Tier = "s3://" + s3Bucket + "/a"
	cfg.TierEndpoint = endpoint
	objects, err := objstore.Open(sysio.OS{}, cfg)
	interop.Must(t, err)
	versions := func() (keys []string) {
		options := minio.ListObjectsOptions{Prefix: "a/", Recursive: true, WithVersions: true}
		for info := range client.ListObjectsIter(ctx, s3Bucket, options) {
			interop.Must(t, info.Err)
			keys = append(keys, info.Key)
		}
		return keys
	}

	interop.Must(t, objects.Put(ctx, "data/before", []byte("x")))
	interop.Must(t, client.EnableVersioning(ctx, s3Bucket))
	for _, name := range []string{"data/once", "data/twice", "data/twice"} {
		interop.Must(t, objects.Put(ctx, name, []byte("x")))
	}
	testutil.Equal(t, "the versions", versions(), []string{"a/data/before", "a/data/once", "a/data/twice", "a/data/twice"})
	for _, name := range []string{"data/before", "data/once", "data/twice", "data/missing"} {
		interop.Must(t, objects.Delete(ctx, name))
	}
	interop.Must(t, tiered.Probe(ctx, sysio.OS{}, cfg))
	testutil.Equal(t, "the versions after the deletions", versions(), nil)
}
