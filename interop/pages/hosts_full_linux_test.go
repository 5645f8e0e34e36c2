//go:build full

package pages

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// hosts are machines on which the commands of docs/ run unchanged. Each has its own address, host
// name and changes to the file system, and the stand-ins for systemctl and ssh that are in hosts/.
// They share the directory for temporary files. It needs root.
type hosts struct {
	t        *testing.T
	dir      string
	network  *interop.Namespaces
	names    []string
	machines map[string]interop.Machine
	booted   map[string]*interop.Process
}

// installPackage does what deploy/package does.
const installPackage = `sh "$deploy/package/preinstall.sh"
install -m 755 "$binary" /usr/bin/peregrine
sed 's|/usr/local/bin/|/usr/bin/|' "$deploy/peregrine.service" >/usr/lib/systemd/system/peregrine.service
install -d -m 750 -o peregrine -g peregrine /etc/peregrine /var/lib/peregrine
install -m 640 -o peregrine -g peregrine "$deploy/package/broker.conf" /etc/peregrine/`

// newHosts returns hosts on which peregrine is installed, but not started.
func newHosts(t *testing.T, names ...string) *hosts {
	h := newBareHosts(t, names...)
	variables := fmt.Sprintf("deploy=%q binary=%q\n", interop.InRepository("deploy"), interop.PeregrineBinary(t))
	for _, name := range names {
		h.sh(name, variables+installPackage)
	}
	return h
}

// newBareHosts returns hosts without peregrine.
func newBareHosts(t *testing.T, names ...string) *hosts {
	interop.PeregrineOnly(t)
	h := &hosts{t: t, dir: t.TempDir(), network: interop.NewNamespaces(t), names: names,
		machines: map[string]interop.Machine{}, booted: map[string]*interop.Process{}}
	addresses := "127.0.0.1 localhost\n"
	for _, name := range names {
		h.machines[name] = h.network.AddMachine()
		addresses += h.machines[name].IP + " " + name + "\n"
	}
	interop.Must(t, os.WriteFile(filepath.Join(h.dir, "hosts"), []byte(addresses), 0o644))
	for _, name := range names {
		h.boot(name)
	}
	return h
}

func (h *hosts) boot(name string) {
	t := h.t
	var out testutil.Log
	cmd := interop.Command(h.dir, "ip", "netns", "exec", h.machines[name].Namespace, "unshare", "--mount", "--uts",
		"sh", filepath.Join(interop.Tools.Root, "pages", "hosts", "boot.sh"), name, h.dir)
	p, err := interop.StartProcess(name, filepath.Join(h.dir, name+".log"), cmd, func(line []byte) { out.Write(line) })
	interop.Must(t, err)
	h.booted[name] = p
	t.Cleanup(func() {
		_ = p.Stdin.Close()
		if err := p.Wait(interop.AwaitMax); err != nil {
			t.Errorf("host %s: %v\n%s", name, err, interop.LogTail(p.LogFile))
		}
		if t.Failed() {
			journals, _ := filepath.Glob(filepath.Join(h.dir, name, "var", "log", "*.journal"))
			for _, journal := range journals {
				t.Logf("%s %s", name, interop.LogTail(journal))
			}
		}
	})
	interop.Await(t, name, func() error {
		select {
		case <-p.Exited():
			t.Fatalf("host %s did not start:\n%s", name, interop.LogTail(p.LogFile))
		default:
		}
		return interop.Unless(out.Count("booted") > 0, "it has not booted")
	})
}

// saveTerminal keeps the script's status, because "set -e" ignores a failure before "&&".
const saveTerminal = `
status=$?
{ export -p; printf 'cd %q\n' "$PWD"; } >/run/terminal.new
mv /run/terminal.new /run/terminal
exit $status`

// shell returns a command that runs script as root, with the directory and the exported variables
// that the host's terminal had after its last script. Only a script with keep changes those.
func (h *hosts) shell(name, script string, keep bool) *exec.Cmd {
	h.t.Helper()
	if h.booted[name] == nil {
		h.t.Fatalf("there is no host %s", name)
	}
	script = "cd\n[ ! -f /run/terminal ] || . /run/terminal\nexec 2>&1\nset -e\n" + script
	if keep {
		script += saveTerminal
	}
	pid := fmt.Sprint(h.booted[name].Pid())
	cmd := interop.Command(h.dir, "nsenter", "--target", pid, "--mount", "--uts", "--net", "bash", "-c", script)
	cmd.Env = append(cmd.Env, "HOME=/root")
	return cmd
}

// try runs a script on a host, and returns what it has printed. The script ends at its first
// failure.
func (h *hosts) try(name, script string) (string, error) {
	h.t.Helper()
	c := h.start(name, script, true)
	_ = c.Stdin.Close() // a question must fail, and not wait
	err := c.Wait(interop.AwaitMax)
	if err != nil {
		err = fmt.Errorf("on %s: %w\n%s\nprinted:\n%s", name, err, script, c.Out.String())
	}
	return c.Out.String(), err
}

func (h *hosts) start(name, script string, keep bool) *interop.RunningCommand {
	h.t.Helper()
	c := &interop.RunningCommand{T: h.t}
	var err error
	record := func(line []byte) { fmt.Fprintf(&c.Out, "%s\n", line) }
	c.Process, err = interop.StartProcess(name, filepath.Join(h.dir, name+".log"), h.shell(name, script, keep), record)
	interop.Must(h.t, err)
	return c
}

// sh is try for a script that must succeed.
func (h *hosts) sh(name, script string) string {
	h.t.Helper()
	out, err := h.try(name, script)
	if err != nil {
		h.t.Fatal(err)
	}
	return out
}

// prints repeats a script until it succeeds and prints want.
func (h *hosts) prints(name, script, want string) {
	h.t.Helper()
	interop.Await(h.t, want, func() error {
		out, err := h.try(name, script)
		if err != nil {
			return err
		}
		return interop.Unless(strings.Contains(out, want), "%s printed:\n%s", script, out)
	})
}

// fails requires that a script fails and prints want, as a command that is run too early must.
func (h *hosts) fails(name, script, want string) {
	h.t.Helper()
	if out, err := h.try(name, script); err == nil || !strings.Contains(out, want) {
		h.t.Errorf("%s should fail with %q, but returned %v and printed:\n%s", script, want, err, out)
	}
}

// background starts a script in a second terminal of a host.
func (h *hosts) background(name, script string) *interop.RunningCommand {
	h.t.Helper()
	c := h.start(name, script, false)
	h.t.Cleanup(func() {
		c.Kill()
		if h.t.Failed() {
			h.t.Logf("%s\nprinted:\n%s", script, c.Out.String())
		}
	})
	return c
}

// page is a document that is being followed, from its first block to its last.
type page struct {
	*hosts
	left []interop.Block
}

// page opens a document, whose name is relative to docs/. The test fails unless it reaches the end.
func (h *hosts) page(name string) *page {
	h.t.Helper()
	isExample := func(b interop.Block) bool { return b.Language != "sh" && b.File == "" }
	p := &page{hosts: h, left: slices.DeleteFunc(interop.ReadPage(h.t, name), isExample)}
	h.t.Cleanup(func() {
		if len(p.left) > 0 && !h.t.Failed() {
			h.t.Errorf("%s was not run", p.left[0].Place)
		}
	})
	return p
}

// finish runs the remaining blocks.
func (p *page) finish() {
	p.t.Helper()
	for len(p.left) > 0 {
		p.run(p.next())
	}
}

// runTo runs the blocks before the next one that contains text.
func (p *page) runTo(text string) {
	p.t.Helper()
	for !strings.Contains(p.peek().Text, text) {
		p.run(p.next())
	}
}

// begin runs to the block that contains text, and starts that in a second terminal. It is for a
// server, or a command that waits for later steps. It returns once the shown output is there.
func (p *page) begin(text string) *interop.RunningCommand {
	p.t.Helper()
	p.runTo(text)
	b := p.next()
	c := p.background(p.hostsOf(b)[0], b.Text)
	interop.Await(p.t, b.Place, func() error { return b.CheckOutput(c.Out.String()) })
	return c
}

// expectFailure runs to the block that contains text, and repeats that until it fails with the
// output that the page shows. It is for a command that finds a problem.
func (p *page) expectFailure(text string) {
	p.t.Helper()
	p.runTo(text)
	b := p.next()
	interop.Await(p.t, b.Place, func() error {
		out, err := p.try(p.hostsOf(b)[0], b.Text)
		if err == nil {
			return fmt.Errorf("it has succeeded, and printed:\n%s", out)
		}
		return b.CheckOutput(out)
	})
}

func (p *page) peek() interop.Block {
	p.t.Helper()
	if len(p.left) == 0 {
		p.t.Fatal("the page has no such block")
	}
	return p.left[0]
}

func (p *page) next() interop.Block {
	p.t.Helper()
	b := p.peek()
	p.left = p.left[1:]
	return b
}

func (p *page) hostsOf(b interop.Block) []string {
	if b.Hosts == nil {
		return p.names[:1]
	}
	return b.Hosts
}

// run repeats a block only if the page shows its output, since a reader would wait for that too.
func (p *page) run(b interop.Block) {
	p.t.Helper()
	script := b.Text
	if b.File != "" {
		script = fmt.Sprintf("cat >>%s <<'END OF FILE'\n%sEND OF FILE", b.File, b.Text)
	}
	for _, name := range p.hostsOf(b) {
		attempt := func() error {
			out, err := p.try(name, script)
			if err != nil {
				return err
			}
			return b.CheckOutput(out)
		}
		if b.Output != "" {
			interop.Await(p.t, b.Place, attempt)
		} else if err := attempt(); err != nil {
			p.t.Fatalf("%s: %v", b.Place, err)
		}
	}
}
