package commands

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"github.com/spf13/cobra"

	"peregrine/internal/exit"
	"peregrine/wire/client"
)

// The tests of grow, retire, promote and migrate run the whole command against a fakeCluster, in
// virtual time.

// ending is the way in which a run of a command has ended.
type ending string

const (
	succeeds    ending = "succeeds"
	fails       ending = "fails"
	waits       ending = "still waits"
	interrupted ending = "is interrupted"
)

// waitLimit is the virtual time after which a command that makes no progress counts as waiting. It
// is longer than each pause of a procedure.
const waitLimit = 15 * time.Second

// outcome is what a run of a command has done.
type outcome struct {
	ending  ending
	output  string   // in an expectation, a part of the output
	changes []string // since the cluster was made
}

// runVirtual runs a subtest in virtual time.
func runVirtual(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) { synctest.Test(t, test) })
}

// terminal collects both output streams of a command, and lets the operator act on them.
type terminal struct {
	cluster *fakeCluster
	ctx     context.Context // ends when the command is killed
	text    strings.Builder
}

func (w *terminal) Write(p []byte) (int, error) {
	c := w.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	if w.ctx.Err() != nil {
		return len(p), nil
	}
	w.text.Write(p)
	c.progress()
	for prompt, act := range c.operator {
		if w.ctx.Err() == nil && strings.Contains(string(p), prompt) {
			delete(c.operator, prompt)
			act()
		}
	}
	return len(p), nil
}

// run runs a command until it ends, or until it has made no progress for waitLimit. If killAt is
// positive, the command is killed at that event, where each change and each write to the terminal
// counts as an event. A change then takes effect, but the command gets no response.
func (c *fakeCluster) run(line string, killAt int) outcome {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	host := c.network.Host("10.0.0.200")
	stalled := time.AfterFunc(waitLimit, cancel)
	defer stalled.Stop()
	events := 0
	c.progress = func() {
		stalled.Reset(waitLimit)
		events++
		if events == killAt {
			cancel()
			host.Close()
		}
	}

	a := new(app)
	a.completeSecurity = func(security *client.Security) error {
		security.Network = host
		return nil
	}
	root := &cobra.Command{Use: "peregrine"}
	root.AddCommand(a.commands()...)
	root.SetContext(ctx)
	root.SetIn(strings.NewReader(""))
	out := &terminal{cluster: c, ctx: ctx}
	args := append([]string{"cluster", "-n", directoryAddr}, strings.Fields(line)...)
	code := exit.Run(root, args, out, out)
	synctest.Wait() // for the servers to finish the requests of a command that was killed

	result := outcome{ending: fails, output: out.text.String(), changes: c.changes}
	switch {
	case killAt > 0 && events >= killAt:
		result.ending = interrupted
	case ctx.Err() != nil:
		result.ending = waits
	case code == exit.OK:
		result.ending = succeeds
	}
	return result
}

// expect runs a subcommand of "peregrine cluster", and compares what it does.
func (c *fakeCluster) expect(line string, want outcome) {
	c.t.Helper()
	got := c.run(line, 0)
	if got.ending != want.ending {
		c.t.Errorf("the command %s, want that it %s", got.ending, want.ending)
	}
	if !strings.Contains(got.output, want.output) {
		c.t.Errorf("the output lacks %q", want.output)
	}
	if diff := cmp.Diff(want.changes, got.changes, cmpopts.EquateEmpty()); diff != "" {
		c.t.Errorf("changes to the cluster (-want +got):\n%s", diff)
	}
	if c.t.Failed() {
		c.t.Logf("$ peregrine cluster %s\n%s", line, got.output)
	}
}

// expectResumes kills a procedure at each of its events in turn, and runs it again. Both runs
// together must make the same changes as a run that is not interrupted. setUp returns a new
// cluster, and a function for the command line that the operator would use at that moment.
func expectResumes(t *testing.T, setUp func(*testing.T) (*fakeCluster, func() string), want outcome) {
	runVirtual(t, "without an interruption", func(t *testing.T) {
		c, line := setUp(t)
		c.expect(line(), want)
	})
	for killAt, wasKilled := 1, true; wasKilled && !t.Failed(); killAt++ {
		wasKilled = false
		runVirtual(t, fmt.Sprint("killed at event ", killAt), func(t *testing.T) {
			c, line := setUp(t)
			first := c.run(line(), killAt)
			wasKilled = first.ending == interrupted
			t.Logf("the first run has changed %q, and has printed:\n%s", first.changes, first.output)
			c.expect(line(), want)
		})
	}
}
