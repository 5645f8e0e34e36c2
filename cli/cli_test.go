package cli

import (
	"strings"
	"testing"

	"peregrine/internal/exit"
	"peregrine/internal/testutil"
)

func TestCommandLine(t *testing.T) {
	for _, c := range []struct {
		args string
		code int
		want string // in stdout on success, otherwise in stderr
	}{
		{"help", exit.OK, "dump"},
		{"--help", exit.OK, "bench"},
		{"--help", exit.OK, "[command]\n\nStart here:\n  consume "},
		{"--help", exit.OK, "Additional Commands:\n  completion     Generate the autocompletion script for the specified shell\n" +
			"  help           Help about any command\n  version        Print the version\n\n"}, // all others are in a section
		{"serve --help", exit.OK, "--advertise"},
		{"namesrv listenPort=x", exit.Usage, "listenPort=x"},
		{"namesrv -p --port 1234 kvConfigPath=/no/such/kv.json orderMessageEnable=true", exit.OK,
			"kvConfigPath=/no/such/kv.json\nlistenPort=1234\nnotifyBrokerRoleChanged=true\norderMessageEnable=true\n"},
		{"namesrv --printConfigItem kvConfigPath=/no/such/kv.json", exit.OK, "bindAddress=0.0.0.0\n"},
		{"controller", exit.Usage, "a controller needs the list of all controllers"},
		{"controller controllerType=jRaft", exit.Usage, "one of jRaftInitConf"},
		{"controller -p controllerDLegerPeers=a-h:1;b-h:2 controllerDLegerSelfId=c", exit.Usage, "one of the ids"},
		{"controller -p controllerDLegerPeers=a-h:1 controllerDLegerSelfId=a controllerDLegerGroup=g", exit.OK, "DledgerController\n"},
		{"controller elect a 0 -a 127.0.0.1:1", exit.Usage, "invalid replica id"},
		{"help serve", exit.OK, "PEREGRINE_STORE"},
		{"version", exit.OK, "v9.9.9"},
		{"--version", exit.OK, "v9.9.9"},
		{"help bench", exit.OK, "catchup"},
		{"-p --port 1234 --bind localhost", exit.OK, "listenPort=1234"},
		{"dump cmdline", exit.Store, "not a store directory"},
		{"version --codes", exit.OK, "\n310 SEND_MESSAGE_V2 broker\n"},
		{"serve -p listenPort=1234", exit.OK, "listenPort=1234"},
		{"listenPort=1234 --printConfigItem", exit.OK, "listenPort=1234"},
		{"-p --store dump", exit.OK, "storePathRootDir="},
		{"listenPort=x", exit.Usage, "listenPort"},
		{"--nosuch", exit.Usage, "unknown flag: --nosuch"},
		{"nosuch", exit.Usage, `unknown command "nosuch"`},
		{"topics", exit.Usage, `(did you mean "topic"?)`},
		{"topics list -n 127.0.0.1:1", exit.Usage, `(did you mean "topic"?)`},
		{"topic lst", exit.Usage, `(did you mean "list"?)`},
		{"topic list --jsno", exit.Usage, "unknown flag: --jsno; see"},
		{"message id 7F00", exit.Usage, "expected TOPIC ID, but got only 1 argument"},
		{"topic list --help", exit.OK, "--json  "},
		{"help topic list", exit.OK, "--all  "},
		{"completion bash", exit.OK, "__start_peregrine"},
		{"completion tcsh", exit.Usage, `unknown command "tcsh"`},
		{"dump --nosuch", exit.Usage, "see peregrine dump --help"},
		{"dump /no/such/store", exit.Store, "/no/such/store"},
		{"bench send --nosuch", exit.Usage, "peregrine bench send: unknown flag"},
	} {
		var stdout, stderr strings.Builder
		code := Main("v9.9.9", strings.Fields(c.args), &stdout, &stderr)
		got, other := stdout.String(), stderr.String()
		if c.code != exit.OK {
			got, other = other, got
		}
		if code != c.code || !strings.Contains(got, c.want) || other != "" {
			t.Errorf("%s: exit code %d, want %d and %q\nstdout: %s\nstderr: %s", c.args, code, c.code, c.want, &stdout, &stderr)
		}
	}
}

func TestReferenceListsEveryRequestCode(t *testing.T) {
	var table strings.Builder
	printCodes(&table, "| %d | `%s` | %s | `%s` |\n")
	testutil.Golden(t, "../docs/reference/request-codes.md", "# Request codes\n\n"+
		"Generated from `wire/supported.go` by `make generate`. Any other code gets `REQUEST_CODE_NOT_SUPPORTED`.\n"+
		"[Security](security.md#what-a-request-needs) explains the last column.\n\n"+
		"| code | name | served by | needs |\n| --- | --- | --- | --- |\n"+table.String())
}

func TestPrintedConfigurationShowsWarnings(t *testing.T) {
	var stdout, stderr strings.Builder
	code := Main("", []string{"-p", "deleteWhn=05"}, &stdout, &stderr)
	if code != exit.OK || !strings.Contains(stderr.String(), "did you mean deleteWhen?") || strings.Contains(stdout.String(), "mean") {
		t.Errorf("exit code %d, stderr: %s", code, &stderr)
	}
}

func TestHelpRepeatsNoPlaceholder(t *testing.T) {
	for _, command := range []string{"serve", "namesrv", "dump", "bench send"} {
		var stdout strings.Builder
		Main("", strings.Fields(command+" --help"), &stdout, &stdout)
		words := strings.Fields(stdout.String())
		for i := 2; i < len(words); i++ {
			if strings.HasPrefix(words[i-2], "--") && words[i] == words[i-1] {
				t.Errorf("%s: %q", command, words[i-2:i+1])
			}
		}
	}
}
