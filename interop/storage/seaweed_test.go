//go:build full || measure

package storage

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

const s3Key, s3Secret, s3Bucket = "test", "testtest", "tier"

// startSeaweed starts an S3 service on loopback with an empty bucket, and returns its URL. Brokers
// inherit the credentials from this process.
func startSeaweed(t *testing.T) (*interop.Process, string) {
	t.Helper()
	const grpcDistance = 10_000
	binary, err := interop.CondaProgram("weed", "seaweedfs")
	if err != nil {
		t.Fatal(err)
	}
	port, err := interop.FreePorts(1, 2, 3, grpcDistance, grpcDistance+1, grpcDistance+2, grpcDistance+3)
	if err != nil {
		t.Fatal(err)
	}
	_, _ = os.Setenv("AWS_ACCESS_KEY_ID", s3Key), os.Setenv("AWS_SECRET_ACCESS_KEY", s3Secret)
	dir := t.TempDir()
	cmd := exec.Command(binary, "server", "-dir=.", "-ip="+interop.Loopback, "-ip.bind="+interop.Loopback, "-master.telemetry=false",
		"-master.peers=none",
		fmt.Sprint("-master.port=", port), fmt.Sprint("-volume.port=", port+1), fmt.Sprint("-filer.port=", port+2), "-s3",
		fmt.Sprint("-s3.port=", port+3), "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=512", "-volume.max=64",
		"-volume.preStopSeconds=0")
	cmd.Dir, cmd.Env = dir, interop.CleanEnvironment("HOME="+dir)
	log := filepath.Join(dir, "weed.log")
	weed, err := interop.StartProcess("weed", log, cmd, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if _ = weed.Stop(syscall.SIGKILL, time.Minute); t.Failed() {
			t.Log(interop.LogTail(log))
		}
	})
	client, err := minio.New(interop.Address(port+3), &minio.Options{Creds: credentials.NewStaticV4(s3Key, s3Secret, ""), MaxRetries: 1})
	if err != nil {
		t.Fatal(err)
	}
	testutil.EventuallyWithin(t, 2*time.Minute, "SeaweedFS", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		time.Sleep(200 * time.Millisecond)
		_ = client.MakeBucket(ctx, s3Bucket, minio.MakeBucketOptions{})
		_, err := client.PutObject(ctx, s3Bucket, "probe", strings.NewReader("x"), 1, minio.PutObjectOptions{})
		return err == nil
	})
	return weed, "http://" + interop.Address(port+3)
}

// tierMetric returns a metric without labels, or -1.
func tierMetric(p *interop.Peregrine, name string) float64 {
	page, _ := p.Fetch("/metrics")
	value := -1.0
	if _, rest, found := strings.Cut(page, "\n"+name+" "); found {
		_, _ = fmt.Sscan(rest, &value)
	}
	return value
}

func awaitUpload(t *testing.T, p *interop.Peregrine) {
	t.Helper()
	testutil.EventuallyWithin(t, 2*time.Minute, "the upload", func() bool {
		time.Sleep(50 * time.Millisecond)
		return tierMetric(p, "peregrine_tier_behind_bytes") == 0
	})
}

// awaitOffload waits until the log has lost at least the given number of files.
func awaitOffload(t *testing.T, p *interop.Peregrine, files float64) {
	t.Helper()
	awaitUpload(t, p)
	c, err := interop.DialRaw(p.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	testutil.EventuallyWithin(t, 2*time.Minute, "retention", func() bool {
		_, _ = c.Call(wire.RequestDeleteExpiredCommitLog, nil, nil)
		time.Sleep(100 * time.Millisecond)
		return tierMetric(p, "peregrine_retention_log_files_total") >= files
	})
}
