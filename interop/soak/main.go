// Command soak runs a mixed workload against one broker and checks its delivery guarantees. Run it
// with `make soak`.
//
// Eight producers send plain, delayed, timer and half messages to one topic. A concurrent group,
// an orderly group and broadcasting members consume it while members join and leave, gracefully or
// not. Some deliveries fail and are sent back. The broker is killed with SIGKILL and restarted
// once.
//
// Every acknowledged message must reach both groups and each broadcasting member, in queue order
// and without gaps. Delayed and retried messages must not arrive early, and rolled-back ones not at
// all. Two orderly members must never hold the same queue.
//
// A message may be redelivered only if it was sent back, or was uncommitted at a rebalance or the
// kill. Only a transaction whose end was lost in the kill may be stored twice. Finally, the
// broker's goroutines and memory must return to near their baseline.
//
// A second topic is popped by a plain and an ordered group; see pop.go.
//
// Before all that, pairs of requests race each other for thousands of rounds; see races.go.
//
// A failure prints the violations and the seed, which reproduces the workload but not the
// interleaving.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/pflag"

	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	brokerName     = "soak"
	calibrateFor   = 3 * time.Second
	calibratedMax  = 20_000 // messages per second
	warmUp         = 2 * time.Second
	drainMax       = 3 * time.Minute // covers repeated retries and transaction checks on a slow machine
	quietTail      = 4 * time.Second // time to watch for unexpected messages at the end
	reportEvery    = 10 * time.Second
	missingPoll    = 500 * time.Millisecond
	onlineMin      = 2 * time.Second
	onlineSpread   = 6 * time.Second
	offlineSpread  = 3 * time.Second
	baseWithin     = 90 * time.Second
	goroutinesOver = 4        // runtime helpers and the scrape's own connections
	anonOver       = 64 << 20 // bytes: queue rings, tables and memory retained by the allocator
)

type options struct {
	binary  string
	dir     string
	seed    uint64
	seconds int
	rate    float64
	rounds  int
	race    string
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:])
	stop()
	os.Exit(code)
}

func run(ctx context.Context, args []string) int {
	var o options
	fs := pflag.NewFlagSet("soak", pflag.ContinueOnError)
	fs.StringVar(&o.binary, "binary", filepath.Join("bin", "peregrine"), "peregrine's binary")
	fs.StringVar(&o.dir, "dir", os.TempDir(), "parent directory of the temporary store")
	fs.Uint64Var(&o.seed, "seed", 0, "workload seed; 0 derives one from the clock")
	fs.IntVar(&o.seconds, "seconds", 600, "how long producers send; 0 runs only the races")
	fs.IntVar(&o.rounds, "rounds", 3000, "rounds of each race; 0 runs none")
	fs.StringVar(&o.race, "race", "", "run only this race: reset, topic, group, recall or transaction")
	fs.Float64Var(&o.rate, "rate", 0, "total messages per second; 0 selects half of the measured capacity, up to 20000")
	if err := fs.Parse(args); err != nil {
		if !errors.Is(err, pflag.ErrHelp) {
			fmt.Fprintln(os.Stderr, err)
		}
		return 2
	}
	if o.rate < 0 || o.rounds < 0 {
		fmt.Fprintf(os.Stderr, "--rate is %v and --rounds is %v, but neither may be negative\n", o.rate, o.rounds)
		return 2
	}
	onlyRaces := o.seconds == 0 && o.rounds > 0
	if o.seconds < 10 && !onlyRaces {
		fmt.Fprintf(os.Stderr, "--seconds is %v, but must be at least 10, or 0 with some --rounds\n", o.seconds)
		return 2
	}
	if o.seed == 0 {
		o.seed = uint64(time.Now().UnixNano())
	}
	fmt.Printf("soak: seed %d, %d s, rate %v (0: half of a calibration)\n", o.seed, o.seconds, o.rate)
	if err := runAll(ctx, o); err != nil {
		fmt.Printf("soak FAILED, seed %d: %v\nrerun: go run ./interop/soak --seed %d --seconds %d --rate %v --rounds %d\n",
			o.seed, err, o.seed, o.seconds, o.rate, o.rounds)
		return 1
	}
	fmt.Println("soak passed")
	return 0
}

func runAll(ctx context.Context, o options) (err error) {
	if o.binary, err = filepath.Abs(o.binary); err != nil {
		return err
	}
	if o.rounds > 0 {
		err = runRaces(ctx, o)
	}
	if err != nil || o.seconds == 0 {
		return err
	}
	return soak(ctx, o)
}

// harness is the state shared by all clients.
type harness struct {
	addr    string
	seed    uint64
	checker *checker
	pace    pace
	refused atomic.Int64 // sends rejected by flow control
	checks  atomic.Int64 // transaction checks
}

const (
	dialTimeout = 5 * time.Second
	callTimeout = 20 * time.Second // for requests that the broker does not hold
	pullHeld    = 5 * time.Second
)

// connection is a client and the epoch in which it connected.
type connection struct {
	client *client.Client
	epoch  int
	since  time.Time
	abrupt atomic.Bool // close without committing
}

// dial connects; every second client uses binary headers.
func (w *harness) dial(number int, onRequest client.Handler) (*connection, error) {
	c := &connection{epoch: w.checker.currentEpoch(), since: time.Now()}
	enc := wire.EncodingJSON
	if number%2 == 1 {
		enc = wire.EncodingBinary
	}
	conn, err := client.Dial(w.addr, enc, dialTimeout)
	if err != nil {
		return nil, err
	}
	c.client = client.New(conn, client.Options{Timeout: callTimeout, Handler: onRequest})
	return c, nil
}

// reportError records err as a violation unless it is a broken connection. Broker crashes are
// detected from the process, and needlessly dropped connections from offsets that move backwards.
func (w *harness) reportError(err error) {
	var broken *net.OpError
	if err == nil || errors.As(err, &broken) || errors.Is(err, net.ErrClosed) || errors.Is(err, io.EOF) {
		return
	}
	w.checker.fail("response", "%v", err)
}

func (w *harness) rng(stream int) *rand.Rand { return rand.New(rand.NewPCG(w.seed, uint64(stream))) }

func sleep(ctx context.Context, d time.Duration) {
	if d <= 0 {
		return
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	}
}

// soak runs the test and returns an error that lists the violations.
func soak(ctx context.Context, o options) (err error) {
	dir, err := os.MkdirTemp(o.dir, "peregrine-soak-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	broker, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: o.binary, Dir: dir,
		Settings: map[string]string{"brokerName": brokerName,
			"peregrine.releaseLocksOnClose": "true", // a member stops working when its connection ends
			"transactionTimeOut":            "3000", "transactionCheckInterval": "2000"}})
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("%w\n%s", err, broker.Logs())
		}
	}()
	w := &harness{addr: broker.Addr(), seed: o.seed, checker: newChecker()}
	sleep(ctx, warmUp)
	base, err := measure(broker)
	if err != nil {
		return err
	}
	if err := w.createTopic(topic, queueCount); err != nil {
		return err
	}
	if err := w.load(ctx, o, broker); err != nil {
		_ = broker.Stop(syscall.SIGKILL)
		return err
	}
	if err := awaitBaseline(ctx, broker, base); err != nil {
		w.checker.fail("base", "%v", err)
	}
	if err := broker.Stop(syscall.SIGTERM); err != nil {
		w.checker.fail("stop", "%v", err)
	}
	return w.report()
}

func (w *harness) createTopic(name string, queues int32) error {
	conn, err := w.dial(0, nil)
	if err != nil {
		return err
	}
	defer conn.client.Close()
	_, err = conn.client.Call(context.Background(), wire.RequestUpdateAndCreateTopic, interop.TopicHeader(name, queues), nil)
	return err
}

// load runs the clients, kills the broker once and waits for outstanding deliveries.
func (w *harness) load(ctx context.Context, o options, broker *interop.Peregrine) error {
	ctx, cancel := context.WithCancel(ctx)
	var clients sync.WaitGroup
	defer clients.Wait()
	defer cancel()
	churning, stopChurn := context.WithCancel(ctx) // consumers join and leave until stopChurn
	defer stopChurn()
	for i, r := range []reader{concurrent, concurrent, orderly, orderly, broadcastSteady} {
		m := w.member(fmt.Sprintf("steady%d", i), i, r)
		clients.Go(func() { m.run(ctx, true) })
	}
	for i, r := range []reader{concurrent, orderly, broadcastLeaver} {
		clients.Go(func() { w.churn(ctx, churning, 100+i, r) })
	}
	sending, stopSending := context.WithCancel(ctx)
	defer stopSending()
	w.pace.set(o.rate)
	pops, err := w.startPops(ctx, sending, &clients)
	if err != nil {
		return err
	}
	start := time.Now()
	for i := range producerCount {
		p := &producer{w: w, number: i, rng: w.rng(200 + i)}
		clients.Go(func() { p.run(ctx, sending) })
	}
	if o.rate == 0 {
		sleep(ctx, calibrateFor)
		_, _, f := w.checker.result()
		rate := min(float64(f.acked)/time.Since(start).Seconds()/2, calibratedMax)
		fmt.Printf("calibration: %d messages in %v; using %.0f per second\n", f.acked, time.Since(start).Round(time.Millisecond), rate)
		w.pace.set(rate)
	}
	length := time.Duration(o.seconds) * time.Second
	killAt := time.Duration(float64(length) * (0.4 + 0.2*w.rng(300).Float64()))
	w.watch(ctx, broker, start, killAt)
	if err := aborted(ctx, broker); err != nil {
		return err
	}
	if err := w.kill(broker); err != nil {
		return err
	}
	w.watch(ctx, broker, start, length)
	stopSending()
	stopChurn()
	fmt.Printf("%4.0f s: producers are done\n", time.Since(start).Seconds())
	for deadline := time.Now().Add(drainMax); ; sleep(ctx, missingPoll) {
		if err := aborted(ctx, broker); err != nil {
			return err
		}
		if count, _ := w.checker.missing(); count+pops.missing() == 0 || time.Now().After(deadline) {
			break
		}
	}
	sleep(ctx, quietTail)
	pops.report()
	fmt.Printf("%4.0f s: stopping clients\n", time.Since(start).Seconds())
	return aborted(ctx, broker)
}

// aborted returns an error if the broker has exited or ctx is done.
func aborted(ctx context.Context, broker *interop.Peregrine) error {
	select {
	case <-broker.Process.Exited():
		return fmt.Errorf("the broker exited unexpectedly with code %d", broker.Process.ExitCode())
	default:
		return ctx.Err()
	}
}

// watch prints progress periodically until the given time after start.
func (w *harness) watch(ctx context.Context, broker *interop.Peregrine, start time.Time, until time.Duration) {
	for ctx.Err() == nil {
		age := time.Since(start)
		if age >= until || aborted(ctx, broker) != nil {
			return
		}
		sleep(ctx, min(until-age, reportEvery))
		_, violations, f := w.checker.result()
		fmt.Printf("%4.0f s: %d sent, %d delivered (%d repeats, %d sessions), %d sent back, %d checks, %d throttled, %d violations\n",
			time.Since(start).Seconds(), f.acked, f.delivered, f.repeats, f.sessions, f.sentBack, w.checks.Load(),
			w.refused.Load(), violations)
	}
}

// kill sends SIGKILL to the broker and restarts it.
func (w *harness) kill(broker *interop.Peregrine) error {
	w.checker.killing(time.Now())
	if err := broker.Stop(syscall.SIGKILL); err != nil {
		return err
	}
	w.checker.killDone()
	if err := broker.Start(); err != nil {
		return fmt.Errorf("restarting after the kill: %w", err)
	}
	fmt.Printf("killed with SIGKILL; ready again after %v\n", broker.ReadyAfter.Round(time.Millisecond))
	return nil
}

func (w *harness) member(id string, number int, r reader) *member {
	return &member{w: w, id: id, number: number, reader: r, rng: w.rng(number), wakeUp: make(chan struct{}, 1)}
}

// churn makes a consumer join and leave until churning is done. Group members get a new id each
// time. The broadcasting member then stays connected, because it must receive every message.
func (w *harness) churn(ctx, churning context.Context, number int, r reader) {
	rng := w.rng(1000 + number)
	m := w.member(fmt.Sprintf("leaver%d", number), number, r)
	for n := 0; ctx.Err() == nil; n++ {
		if r.group() {
			if churning.Err() != nil {
				return
			}
			m = w.member(fmt.Sprintf("leaver%d-%d", number, n), number+n*2000, r)
		}
		online, leave := context.WithCancel(ctx)
		stay := onlineMin + time.Duration(rng.Int64N(int64(onlineSpread)))
		graceful := rng.IntN(2) == 0
		left := make(chan struct{})
		go func() {
			defer close(left)
			m.run(online, graceful)
		}()
		sleep(churning, stay)
		if !r.group() && churning.Err() != nil {
			<-ctx.Done()
		}
		leave()
		<-left
		sleep(churning, time.Duration(rng.Int64N(int64(offlineSpread))))
	}
}

// report prints the totals and returns an error if there are violations or missing messages.
func (w *harness) report() error {
	missing, some := w.checker.missing()
	violations, count, f := w.checker.result()
	fmt.Printf("messages: %d sent, %d acked, %d delivered (%d repeats, %d sessions), %d sent back, %d retried; %d checks, %d copies\n",
		f.sent, f.acked, f.delivered, f.repeats, f.sessions, f.sentBack, f.returned, w.checks.Load(), f.copies)
	if count+missing == 0 {
		return nil
	}
	text := fmt.Sprintf("%d violations, %d messages missing", count, missing)
	for _, line := range append(violations, some...) {
		text += "\n  " + line
	}
	return errors.New(text)
}
