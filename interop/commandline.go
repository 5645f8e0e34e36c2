//go:build integration

package interop

import (
	"archive/zip"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// CommandLine runs the binary's client commands. Arguments are separated by spaces, and ~ stands
// for a space within one.
type CommandLine struct {
	*testing.T
	Namesrv, Addr string
	Stdin         string
	Flags         string // added to each line
}

// Try runs a command that may fail, and returns its output and exit code.
func (c CommandLine) Try(line string) (stdout, stderr string, code int) {
	c.Helper()
	args := strings.Fields(line + " " + c.Flags)
	for i := range args {
		args[i] = strings.ReplaceAll(args[i], "~", " ")
	}
	var out, errs strings.Builder
	cmd := Command(SuiteDir, PeregrineBinary(c.T), append([]string{"-n", c.Namesrv, "--timeout", "30s"}, args...)...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(c.Stdin), &out, &errs
	if err := cmd.Run(); cmd.ProcessState == nil {
		c.Fatal(err)
	}
	return out.String(), errs.String(), cmd.ProcessState.ExitCode()
}

// OK runs a command that must succeed, and returns what it has printed.
func (c CommandLine) OK(line string) string {
	c.Helper()
	out, errs, code := c.Try(line)
	if code != 0 {
		c.Fatalf("%s: exit code %d: %s", line, code, errs)
	}
	return out
}

// Fails expects one line on stderr that contains want.
func (c CommandLine) Fails(line, want string) {
	c.Helper()
	if _, errs, code := c.Try(line); code == 0 || strings.Count(errs, "\n") != 1 || !strings.Contains(errs, want) {
		c.Fatalf("%s: exit code %d, stderr %q; want one line with %q", line, code, errs, want)
	}
}

// Fields returns the named fields of each JSON line as "a,b a,b".
func (c CommandLine) Fields(out, names string) string {
	c.Helper()
	var rows []string
	for line := range strings.Lines(out) {
		var object map[string]any
		decoder := json.NewDecoder(strings.NewReader(line))
		decoder.UseNumber()
		Must(c.T, decoder.Decode(&object))
		var cells []string
		for name := range strings.SplitSeq(names, ",") {
			cells = append(cells, fmt.Sprint(object[name]))
		}
		rows = append(rows, strings.Join(cells, ","))
	}
	return strings.Join(rows, " ")
}

// Is runs a command once with --json and compares the named fields.
func (c CommandLine) Is(line, names, want string) {
	c.Helper()
	if got := c.Fields(c.OK(line+" --json"), names); got != want {
		c.Fatalf("%s: %s = %q, want %q", line, names, got, want)
	}
}

// Becomes repeats is for a read-only command, since routes, queues and the index lag behind.
func (c CommandLine) Becomes(line, names, want string) {
	c.Helper()
	Must(c.T, Retry(30*time.Second, func() error {
		out, errs, code := c.Try(line + " --json")
		if got := c.Fields(out, names); code != 0 || got != want {
			return fmt.Errorf("%s: %s = %q, want %q; %s", line, names, got, want, errs)
		}
		return nil
	}))
}

// CreateTopic creates a topic, and waits until other commands can find it.
func (c CommandLine) CreateTopic(topic string, queues int) {
	c.Helper()
	c.OK(fmt.Sprintf("topic create %s -q %d", topic, queues))
	c.Becomes("topic describe "+topic, "messages", "0")
}

// Connect returns a connection that reports a stack when the broker asks for one.
func (c CommandLine) Connect() *wireclient.Client {
	conn, err := wireclient.Dial(c.Addr, wire.EncodingJSON, 30*time.Second)
	Must(c.T, err)
	peer := wireclient.New(conn, wireclient.Options{Handler: func(*wireclient.Client, *wire.Command) wire.Reply {
		return wire.Reply{Body: []byte(`{"jstack":"main\n\tat Blocked.run\n","mqTable":{{"queueId":0}:{}}}`)}
	}})
	c.Cleanup(peer.Close)
	return peer
}

// Request sends a request that must succeed on the connection peer.
func (c CommandLine) Request(peer *wireclient.Client, code wire.RequestCode, header any, body []byte) {
	c.Helper()
	_, err := peer.Call(c.Context(), code, header, body)
	Must(c.T, err)
}

// Join connects a push consumer.
func (c CommandLine) Join(group string, topics ...string) *wireclient.Client {
	consumer := wire.ConsumerData{GroupName: group, ConsumeType: wire.ConsumePassively, MessageModel: wire.ModelClustering,
		ConsumeFromWhere: wire.ConsumeFromFirstOffset}
	for _, topic := range topics {
		subscription, _ := wire.BuildSubscription(topic, "*", "")
		consumer.SubscriptionDataSet = append(consumer.SubscriptionDataSet, subscription)
	}
	peer := c.Connect()
	c.Request(peer, wire.RequestHeartBeat, nil, wire.EncodeBody(wire.HeartbeatData{ClientID: "app@1",
		ProducerDataSet: []wire.ProducerData{}, ConsumerDataSet: []wire.ConsumerData{consumer}}))
	return peer
}

// StartTwoBrokers starts p1 and p2 with a name server of their own.
func StartTwoBrokers(t *testing.T) CommandLine {
	PeregrineOnly(t)
	port := FreeBrokerPort(t)
	c := CommandLine{T: t, Namesrv: Address(port)}
	LaunchNamesrv(t, t.TempDir(), port)
	LaunchBroker(t, "p1", c.Namesrv)
	LaunchBroker(t, "p2", c.Namesrv)
	c.Becomes("cluster", "broker", "p1 p2")
	return c
}

// RunningCommand is a command of the administrator that waits for something.
type RunningCommand struct {
	*Process
	T   *testing.T
	Out testutil.Log
}

// Says waits until the command has printed text, and returns c.
func (c *RunningCommand) Says(text string) *RunningCommand {
	c.T.Helper()
	Await(c.T, text, func() error { return Unless(c.Out.Count(text) > 0, "the command has not said so") })
	return c
}

// Succeeds waits for the command, and requires the exit code 0.
func (c *RunningCommand) Succeeds() {
	c.T.Helper()
	Must(c.T, c.Wait(AwaitMax))
	Must(c.T, Unless(c.ExitCode() == 0, "exit code %d", c.ExitCode()))
}

// Unzipped returns the contents of all files in an archive.
func Unzipped(t *testing.T, path string) string {
	archive, err := zip.OpenReader(path)
	Must(t, err)
	defer archive.Close()
	var all strings.Builder
	for _, f := range archive.File {
		content, err := f.Open()
		Must(t, err)
		_, err = io.Copy(&all, content)
		Must(t, err)
	}
	return all.String()
}

// MqadminExpect returns a function that repeats an mqadmin command until it prints all the texts.
func MqadminExpect(t *testing.T, nameServer string) func(line string, want ...string) {
	tools, err := StartMqadmin(Need(t, "mqadmin", func() (string, error) { return Tools.ClientClassPath(ApacheVersion) }), t.TempDir())
	Must(t, err)
	t.Cleanup(tools.Close)
	return func(line string, want ...string) {
		t.Helper()
		Await(t, "mqadmin "+line, func() error {
			out, stderr, err := tools.Run(append(strings.Fields(line), "-n", nameServer)...)
			for _, text := range want {
				if !strings.Contains(strings.Join(strings.Fields(out), " "), text) {
					time.Sleep(time.Second)
					return fmt.Errorf("no %q in %s%s", text, out, stderr)
				}
			}
			return err
		})
	}
}

// AdminOf returns a function that runs a command of peregrine, which must succeed.
func AdminOf(t *testing.T, nameServers string) func(args ...string) string {
	return func(args ...string) string {
		t.Helper()
		cmd := Command(t.TempDir(), PeregrineBinary(t), args...)
		cmd.Env = append(cmd.Env, "NAMESRV_ADDR="+nameServers)
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %v\n%s", args, err, out)
		}
		return string(out)
	}
}
