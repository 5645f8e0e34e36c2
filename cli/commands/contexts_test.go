package commands

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/admin/admintest"
	"peregrine/internal/exit"
	"peregrine/wire"
)

func succeed(t *testing.T, line string) (stdout, stderr string) {
	t.Helper()
	var out strings.Builder
	stderr, code := execute(line, "", &out)
	if code != exit.OK {
		t.Fatalf("%s: exit code %d: %s", line, code, stderr)
	}
	return out.String(), stderr
}

// serverFor returns a server that accepts only the requests of a user, or only unsigned ones.
func serverFor(t *testing.T, user string) *admintest.Server {
	s := admintest.NewServer(t, nil)
	s.SetRespond(func(request *wire.Command, _ *wire.Reply) {
		var h struct {
			User string `wire:"AccessKey"`
		}
		if err := wire.DecodeHeader(request, &h); err != nil || h.User != user {
			t.Errorf("a request of %q has reached the server of %q: %v", h.User, user, err)
		}
	})
	return s
}

// useProd makes a context named prod the current one, and returns its server.
func useProd(t *testing.T) *admintest.Server {
	dir := t.TempDir()
	t.Setenv(contextsFileVariable, filepath.Join(dir, "new", "contexts.json"))
	t.Setenv(contextVariable, "")
	t.Setenv("NAMESRV_ADDR", "")
	t.Chdir(dir)
	if err := os.WriteFile("password", []byte("hunter2\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	s := serverFor(t, "admin")
	succeed(t, "context set prod -n "+s.Addr)
	succeed(t, "context set prod --access-key admin --secret-key-file password")
	succeed(t, "context use prod")
	t.Chdir(t.TempDir())
	return s
}

func TestContextSuppliesAddressAndCredentials(t *testing.T) {
	prod := useProd(t)
	if _, stderr := succeed(t, "produce T x --json --timeout 1m"); stderr != "using context prod ("+prod.Addr+")\n" {
		t.Errorf("stderr: %q", stderr)
	}
	t.Setenv("NAMESRV_ADDR", "127.0.0.1:1")
	t.Setenv("PEREGRINE_TLS_INSECURE", "true")
	if _, stderr := succeed(t, "--context prod produce T x --timeout 1m"); !strings.HasPrefix(stderr, "warning: PEREGRINE_TLS_INSECURE") {
		t.Errorf("stderr: %q", stderr)
	}
	if n := prod.Count(wire.RequestSendMessageV2); n != 2 {
		t.Errorf("%d sends", n)
	}
	if data, err := os.ReadFile(os.Getenv(contextsFileVariable)); err != nil || strings.Contains(string(data), "hunter2") {
		t.Errorf("%v: %s", err, data)
	}
	succeed(t, "context unset")
	if list, _ := succeed(t, "context list --template {{.context}}={{.current}}"); list != "prod=false\n" {
		t.Errorf("list: %q", list)
	}
	succeed(t, "context delete prod")
	expectFailure(t, "context use prod", exit.Usage, "no context")
}

func TestContextStaysWithItsCluster(t *testing.T) {
	prod := useProd(t)
	other := serverFor(t, "")
	succeed(t, "produce T x"+flagsFor(other))
	expectFailure(t, "produce T x --context prod"+flagsFor(other), exit.Usage, "excludes -n")
	expectFailure(t, "produce T x --context=", exit.Usage, `no context ""`)
	expectFailure(t, "produce T x --context prod --access-key other", exit.Usage, "needs a password")
	exit.Run(ControllerCommands()[0], []string{"-a", other.Addr}, io.Discard, io.Discard)
	exit.Run(Mqadmin(), []string{"updateTopic", "-t", "T", "-b", other.Addr}, io.Discard, io.Discard)
	exit.Run(Mqadmin(), []string{"topicList"}, io.Discard, io.Discard)
	t.Setenv("NAMESRV_ADDR", other.Addr)
	succeed(t, "produce T x --timeout 1m")
	t.Setenv(contextVariable, "prod")
	expectFailure(t, "produce T x", exit.Usage, "both NAMESRV_ADDR and")
	if n := prod.Count(wire.RequestGetAllTopicListFromNameServer) + prod.Count(wire.RequestGetRouteInfoByTopic); n != 0 {
		t.Errorf("%d requests have reached the context's cluster", n)
	}
	if other.Count(wire.RequestUpdateAndCreateTopic) != 1 || other.Count(wire.RequestControllerGetMetadataInfo) != 1 {
		t.Error("a request has not reached the address on its command line")
	}
	t.Setenv("NAMESRV_ADDR", "")
	if stderr, _ := execute("cluster drain --timeout 1m --undo "+other.Addr, "", io.Discard); !strings.Contains(stderr, "--context prod") {
		t.Errorf("stderr: %q", stderr)
	}
}

func TestInvalidContextsFile(t *testing.T) {
	useProd(t)
	for content, want := range map[string]string{
		`{`:                                 "contexts.json is invalid",
		`{"contexts":{"a":{"tls":"true"}}}`: "no namesrv",
		`{"contexts":{"a":{"namesrv":"h","tsl":"true"}}}`:              `unknown setting "tsl"`,
		`{"current":"a","contexts":{"a":{"namesrv":"h","tls":"yes"}}}`: "invalid value for tls",
	} {
		if err := os.WriteFile(os.Getenv(contextsFileVariable), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		expectFailure(t, "cluster", exit.Failed, want)
		expectFailure(t, "cluster -n 127.0.0.1:1", exit.Failed, "cannot connect")
	}
}

func TestCommandDoesNotLeaveItsContextSilently(t *testing.T) {
	useProd(t)
	t.Setenv("NAMESRV_ADDR", serverFor(t, "").Addr)
	for _, flag := range []string{"--namesrv", "--cluster", "--broker"} {
		expectFailure(t, "group delete G --yes "+flag+"=", exit.Usage, flag+" is empty")
	}
	var complaint strings.Builder
	exit.Run(ControllerCommands()[0], []string{"--controller="}, io.Discard, &complaint)
	if !strings.Contains(complaint.String(), "--controller is empty") {
		t.Errorf("stderr: %q", complaint.String())
	}
	if _, stderr := succeed(t, "produce T x --timeout 1m"); !strings.Contains(stderr, "overrides the current context prod") {
		t.Errorf("stderr: %q", stderr)
	}
}

func TestSharedFlagsMayPrecedeAControllerCommand(t *testing.T) {
	for line, want := range map[string]string{
		"--context X --json controller elect b 1": "controller elect --context X --json b 1",
		"controller -c status":                    "controller -c status",
		"--json controller":                       "--json controller",
	} {
		if got := strings.Join(CommandFirst(strings.Fields(line), Commands()), " "); got != want {
			t.Errorf("%s: %s", line, got)
		}
	}
}
