package interop

import (
	"context"
	"fmt"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	producerClass = "org.apache.rocketmq.example.benchmark.Producer"
	producerHeap  = "1g" // as in the release's benchmark/runclass.sh
	// ProducerRunMin is the minimum duration. The Producer reports only after ten one-second
	// samples.
	ProducerRunMin   = 11 * time.Second
	producerStartMax = 30 * time.Second
)

// ProducerStats is a report of Apache's benchmark Producer. Rate and AverageMs cover the last ten
// seconds; MaxMs and Failed cover the whole run.
type ProducerStats struct {
	Rate      float64 // acknowledged sends per second
	AverageMs float64
	MaxMs     float64
	Failed    int // sends that failed or were rejected
}

// RunProducer runs the unmodified Producer for duration, terminates it and returns its report.
// classPath comes from ExampleClassPath. Logs go to dir, which must exist.
func RunProducer(
	ctx context.Context, classPath, dir, nameServer string, threads, sizeBytes int, duration time.Duration,
) (f ProducerStats, err error) {
	lines := make(chan string, 1)
	log := filepath.Join(dir, "producer.log")
	p, err := StartProcess("benchmark Producer",
		log, command(dir, "java", "-Xms"+producerHeap, "-Xmx"+producerHeap, "-Duser.home="+dir, "-cp", classPath, producerClass,
			"-n", nameServer, "-w", strconv.Itoa(threads), "-s", strconv.Itoa(sizeBytes),
			"-ri", strconv.FormatInt(duration.Milliseconds(), 10)), func(line []byte) {
			if at := strings.Index(string(line), "Send TPS:"); at >= 0 {
				select {
				case lines <- string(line[at:]):
				default: // keep the first report
				}
			}
		})
	if err != nil {
		return f, err
	}
	select {
	case line := <-lines:
		refused := 0
		_, err = fmt.Sscanf(line, "Send TPS: %f | Max RT(ms): %f | Average RT(ms): %f | Send Failed: %d | Response Failed: %d",
			&f.Rate, &f.MaxMs, &f.AverageMs, &f.Failed, &refused)
		f.Failed += refused
		if err != nil {
			err = fmt.Errorf("the Producer printed %q: %w", line, err)
		}
	case <-p.Exited():
		err = fmt.Errorf("the Producer exited with code %d\n%s", p.ExitCode(), LogTail(log))
	case <-time.After(duration + producerStartMax):
		err = fmt.Errorf("the Producer printed no report\n%s", LogTail(log))
	case <-ctx.Done():
		err = ctx.Err()
	}
	if stopped := p.Stop(syscall.SIGTERM, killGrace); err == nil {
		err = stopped
	}
	return f, err
}
