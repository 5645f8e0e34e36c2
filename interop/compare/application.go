package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// applicationName names the topic and the group, followed by the row's protocol.
	applicationName   = "application-"
	applicationQueues = 8
	// rateHeldShare is the part of its rate that a run must reach.
	rateHeldShare = 0.95
	// applicationSlack covers the start of the JVM and the wait for missing messages.
	applicationSlack = 2 * time.Minute
)

// application is the JVM that runs Application.java for one row.
type application struct {
	*interop.Process
	results chan []byte
}

// applicationResult is what Application.java prints after a run.
type applicationResult struct {
	Sent, Failed, Received, Duplicates int
	Sending, P50, P99                  time.Duration
}

func startApplication(r *row, dir string) (*application, error) {
	root, err := filepath.Abs("interop")
	if err != nil {
		return nil, err
	}
	tools := &interop.Toolchain{Root: root}
	remoting, err := tools.ClientClassPath(apacheVersion)
	if err != nil {
		return nil, fmt.Errorf("resolving the Java client (run from the repository root): %w", err)
	}
	sdk, err := tools.SDKClassPath()
	if err != nil {
		return nil, fmt.Errorf("resolving the Java SDK: %w", err)
	}
	// A fixed heap keeps the JVM from growing it, and taking page faults, during the rounds.
	cmd := exec.Command("java", "-Xms512m", "-Xmx512m", "-XX:+AlwaysPreTouch", "-Duser.home="+dir, "-Djava.io.tmpdir="+dir,
		"-cp", sdk+string(os.PathListSeparator)+remoting)
	source := filepath.Join(root, "compare", "Application.java")
	cmd.Args = append(cmd.Args, source, r.mode, applicationName+r.mode, fmt.Sprint(r.applicationRate))
	a := &application{results: make(chan []byte, 1)}
	a.Process, err = interop.StartProcess("the application", filepath.Join(dir, r.name+".log"), cmd, func(line []byte) {
		if bytes.HasPrefix(line, []byte(`{"`)) { // the clients' loggers print here too
			a.results <- bytes.Clone(line)
		}
	})
	return a, err
}

// run sends to a name server's broker or a gRPC endpoint, and waits for the deliveries.
func (a *application) run(ctx context.Context, addr string, duration time.Duration) (result applicationResult, err error) {
	if err := a.WriteLine(fmt.Sprint(addr, " ", duration.Milliseconds())); err != nil {
		return result, err
	}
	select {
	case line := <-a.results:
		return result, json.Unmarshal(line, &result)
	case <-ctx.Done():
		return result, ctx.Err()
	case <-a.Exited():
		return result, fmt.Errorf("the application exited\n%s", interop.LogTail(a.LogFile))
	case <-time.After(2*duration + applicationSlack):
		return result, fmt.Errorf("the application did not finish its run\n%s", interop.LogTail(a.LogFile))
	}
}

// addApplicationProblems adds what has gone wrong in a run that should have held a rate.
func (m *sample) addApplicationProblems(result applicationResult, rate int) {
	missing := max(result.Sent-result.Received, 0)
	if result.Failed+missing+result.Duplicates > 0 {
		m.problems = append(m.problems, fmt.Sprintf("%d sends failed, %d not received, %d duplicates",
			result.Failed, missing, result.Duplicates))
	}
	if result.Duplicates > 0 && result.Failed+missing == 0 {
		m.excused++
	}
	if result.rate() < rateHeldShare*float64(rate) {
		m.problems = append(m.problems, fmt.Sprintf("sent only %.0f of %d messages/s", result.rate(), rate))
	}
}

func (result applicationResult) rate() float64 {
	return float64(result.Sent) / result.Sending.Seconds()
}

// prepareApplication creates the row's topic and group, and waits for the route.
func prepareApplication(ctx context.Context, s *side, r *row) error {
	name := applicationName + r.mode
	if err := interop.CreateGroup(s.Addr(), name); err != nil {
		return err
	}
	topic := &wire.CreateTopicRequestHeader{Topic: name, DefaultTopic: "TBW102", ReadQueueNums: applicationQueues,
		WriteQueueNums: applicationQueues, Perm: 6, TopicFilterType: wire.TopicFilterSingleTag, Attributes: new("+message.type=NORMAL")}
	if r.mode == "transaction" {
		topic.Attributes = new("+message.type=TRANSACTION")
	}
	if err := call(ctx, s.Addr(), wire.RequestUpdateAndCreateTopic, topic, nil); err != nil {
		return err
	}
	if r.mode == "pop" {
		mode := fmt.Appendf(nil, `{"topic":%q,"consumerGroup":%[1]q,"mode":"POP","popShareQueueNum":0}`, name)
		if err := call(ctx, s.Addr(), wire.RequestSetMessageRequestMode, nil, mode); err != nil {
			return err
		}
	}
	return await(ctx, "the topic's registration", proxyStartMax, func() (bool, error) {
		return call(ctx, s.NameServer(), wire.RequestGetRouteInfoByTopic, &wire.GetRouteInfoRequestHeader{Topic: name}, nil) == nil, nil
	})
}

func call(ctx context.Context, addr string, code wire.RequestCode, header any, body []byte) error {
	conn, err := client.Dial(addr, wire.EncodingJSON, drainMax)
	if err != nil {
		return err
	}
	c := client.New(conn, client.Options{})
	defer c.Close()
	_, err = c.Call(ctx, code, header, body)
	return err
}

// measureApplication counts the server's work from the first send until the acknowledgements of
// the last deliveries have been stored.
func (c *comparison) measureApplication(ctx context.Context, s *side, r *row, duration time.Duration) (m sample, err error) {
	addr := s.NameServer()
	if r.mode == "grpc" {
		addr = s.grpc
	}
	jitBefore, switchesBefore := s.jitCPU(), s.threadSwitches()
	before, beforeErr := s.cpu()
	result, err := c.application.run(ctx, addr, duration)
	if err := errors.Join(beforeErr, err); err != nil {
		return m, err
	}
	if result.Received == 0 {
		return m, fmt.Errorf("none of %d messages was delivered\n%s", result.Sent+result.Failed, interop.LogTail(c.application.LogFile))
	}
	after, err := s.cpuWhenIdle()
	messages := float64(result.Received)
	m.switches = float64(s.threadSwitches().since(switchesBefore)) / messages
	m.jit = s.jitShare(jitBefore, after-before)
	m.cpu = (1 - m.jit) * float64((after - before).Microseconds()) / messages
	m.rate = result.rate()
	m.p50 = result.P50.Seconds() * 1e3
	m.p99 = result.P99.Seconds() * 1e3
	m.addApplicationProblems(result, r.applicationRate)
	return m, err
}
