package lint

import (
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// oldScripts are the scripts of release 0.6.0, which are older than these checks. Add none.
const oldScripts = ".ci/run perf/pgo.sh internal/simulation/mutations.sh internal/uplot/uPlot.iife.min.js " +
	"deploy/archive.sh deploy/cluster/run.sh deploy/docker-entrypoint.sh deploy/documents.sh deploy/notices.sh " +
	"deploy/package/build.sh deploy/package/preinstall.sh deploy/package/preremove.sh deploy/package/reload.sh " +
	"deploy/rocketmq/bin/mqadmin deploy/rocketmq/bin/mqbroker deploy/rocketmq/bin/mqcontroller deploy/rocketmq/bin/mqnamesrv " +
	"deploy/rocketmq/bin/mqproxy deploy/rocketmq/bin/mqshutdown deploy/rocketmq/bin/tools.sh " +
	"interop/kubernetes/node.sh interop/prerequisites.sh interop/pages/hosts/boot.sh interop/pages/hosts/journalctl " +
	"interop/pages/hosts/scp interop/pages/hosts/ssh interop/pages/hosts/sudo interop/pages/hosts/systemctl " +
	"interop/node/scenarios.js interop/sdk/node/faults.js interop/sdk/node/scenarios.js " +
	"interop/python/faults.py interop/python/scenarios.py interop/sdk/python/scenarios.py " +
	"node/console/assets/changes.js node/console/assets/cluster.js node/console/assets/diagnosis.js node/console/assets/format.js " +
	"node/console/assets/main.js node/console/assets/messages.js node/console/assets/parts.js node/console/assets/users.js " +
	"node/console/assets/views.js"

// interpreter finds the language of a script in its first line.
var interpreter = regexp.MustCompile(`^#!.*[/ ](sh|bash|dash|node|python)[\d.]*\s`)

// checkScript returns what is wrong with a new file, or "" if that is a clean script or no script.
func checkScript(t *testing.T, file string) string {
	content, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	language := strings.TrimPrefix(path.Ext(file), ".")
	if m := interpreter.FindSubmatch(content); m != nil {
		language = string(m[1])
	}
	switch {
	case listed("node js mjs cjs jsx ts mts cts tsx", language):
		return "a new JavaScript file needs types; make `make lint` run eslint and tsc on it, and then accept it in this test"
	case listed("python py", language):
		return "a new Python file needs types; make `make lint` run ruff and mypy on it, and then accept it in this test"
	case listed("sh bash dash", language):
		if output, err := exec.Command("shellcheck", file).CombinedOutput(); err != nil {
			return "shellcheck: " + err.Error() + "\n" + string(output)
		}
	}
	return ""
}

func TestNewScriptsAreChecked(t *testing.T) {
	t.Parallel()
	files, err := exec.Command("git", "-C", root, "ls-files", "-z").Output()
	if err != nil {
		t.Fatal(err)
	}
	for file := range strings.SplitSeq(strings.TrimSuffix(string(files), "\x00"), "\x00") {
		info, err := os.Lstat(path.Join(root, file))
		if err != nil || !info.Mode().IsRegular() || listed(oldScripts, file) { // a deleted file is listed until that is committed
			continue
		}
		if problem := checkScript(t, path.Join(root, file)); problem != "" {
			t.Errorf("%s: %s", file, problem)
		}
	}
}

func TestTheCheckOfScriptsFindsFaults(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ name, content, want string }{
		{"clean.sh", "#!/bin/sh\nrm \"$1\"\n", ""},
		{"unquoted", "#!/usr/bin/env bash\nrm $1\n", "SC2086"},
		{"page.mjs", "", "eslint"},
		{"tool", "#!/usr/bin/python3\n", "mypy"},
	} {
		file := filepath.Join(t.TempDir(), c.name)
		if err := os.WriteFile(file, []byte(c.content), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := checkScript(t, file); !strings.Contains(got, c.want) || (c.want == "" && got != "") {
			t.Errorf("%s: got %q, want %q", c.name, got, c.want)
		}
	}
}
