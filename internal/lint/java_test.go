package lint

import (
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/interop"
)

// oldJava has the Java files of release 0.7.0 by directory. They predate this check. Add none.
var oldJava = map[string]string{
	"examples/java/src/main/java": "Consume Produce",
	"examples/java/src/test/java": "BinaryTest ContainerTest PeregrineContainer PeregrineExtension RoundTrips",
	"interop/compare":             "Application",
	"interop/java": "Cuts FilterTable Kinds ManyQueues Members Quotas Retries Steady Stuck Takeover " +
		"Tier",
	"interop/java/faults": "Application GrpcApplication RemotingApplication",
	"interop/java/src/main/java/peregrine/interop": "AdminScenarios DeliveryScenarios GroupScenarios LightScenarios Main " +
		"OffsetScenarios OnlineClients OrderlyScenarios PopScenarios PromiseScenarios " +
		"PullScenarios PushScenarios ReplyScenarios Report RestartScenarios SendScenarios " +
		"Session Tools TraceScenarios TransactionScenarios",
	"interop/sdk/java/src/main/java/peregrine/interop": "Lite Main",
	"interop/spring/src/main/java/peregrine/spring":    "Application",
	"interop/streams/src/main/java":                    "Words",
	"store/migrate/rocksdb/testdata":                   "Generate",
}

func isOldJava(file string) bool {
	return listed(oldJava[path.Dir(file)], strings.TrimSuffix(path.Base(file), ".java"))
}

// javaClassPath returns the class path with which the suites compile a file of the repository.
func javaClassPath(tools *interop.Toolchain, file string) (string, error) {
	project, _, inProject := strings.Cut(file, "/src/")
	switch {
	case project == "interop/java":
		return tools.ClientClassPath(interop.ApacheVersion)
	case inProject:
		return tools.CompileJava(path.Join("..", project))
	}
	// A program outside a Maven project may use both clients. The gRPC SDK comes first, because
	// both clients have the classes of the gRPC service, and the SDK needs its own.
	sdk, err := tools.SDKClassPath()
	if err != nil {
		return "", err
	}
	remoting, err := tools.ClientClassPath(interop.ApacheVersion)
	return sdk + string(os.PathListSeparator) + remoting, err
}

// checkJava returns what is wrong with source, or "" if javac has no warning. The name file, which
// is relative to the repository, selects the libraries.
func checkJava(t *testing.T, file, source string) string {
	dir, err := filepath.Abs(path.Join(root, "interop"))
	if err != nil {
		t.Fatal(err)
	}
	classPath, err := javaClassPath(&interop.Toolchain{Root: dir}, file)
	if err != nil {
		t.Fatalf("%s: %v", file, err)
	}
	neighbours := filepath.Dir(source)
	if project, _, isTest := strings.Cut(source, "/src/test/java/"); isTest {
		neighbours = project + "/src/test/java"
	}
	javac := exec.Command("javac", "-J-XX:TieredStopAtLevel=1", "-J-Duser.language=en", "-Xlint:all", "-Xmaxwarns", "10000",
		"-proc:none", "-implicit:none", "-d", t.TempDir(), "-cp", classPath, "-sourcepath", neighbours, source)
	output, err := javac.CombinedOutput()
	if err != nil {
		return "javac: " + err.Error() + "\n" + string(output)
	}

	// The option -Werror would also reject the warnings about the jars of the libraries, and about
	// the old files that source uses. So only the warnings that name source count.
	var warnings []string
	for text := range strings.Lines(string(output)) {
		if strings.HasPrefix(text, source+":") {
			warnings = append(warnings, text)
		}
	}
	return strings.Join(warnings, "")
}

func TestNewJavaFilesAreChecked(t *testing.T) {
	t.Parallel()
	for _, l := range sources(t, ".java") {
		if l.number > 1 || isOldJava(l.file) {
			continue
		}
		if problem := checkJava(t, l.file, path.Join(root, l.file)); problem != "" {
			t.Errorf("%s: %s", l.file, problem)
		}
	}
}

func TestTheCheckOfJavaFindsFaults(t *testing.T) {
	t.Parallel()
	const (
		oldFile  = "class Old { static int size() { return new java.util.ArrayList().size(); } }"
		sdk      = "org.apache.rocketmq.client.apis.ClientConfiguration sdk;"
		remoting = "org.apache.rocketmq.client.producer.DefaultMQProducer remoting;"
	)
	for _, c := range []struct{ file, body, want string }{
		{"interop/java/Clean.java", sdk + remoting + "int size = Old.size();", ""},
		{"interop/java/Raw.java", "java.util.List raw;", "[rawtypes]"},
		{"interop/sdk/java/src/test/java/Cast.java", sdk + "int one = (int) 1;", "[cast]"},
	} {
		dir := t.TempDir()
		name := path.Base(c.file)
		class := "class " + strings.TrimSuffix(name, ".java") + " { " + c.body + " }"
		for name, content := range map[string]string{name: class, "Old.java": oldFile} {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if isOldJava(c.file) {
			t.Errorf("%s counts as an old file", c.file)
		}
		got := checkJava(t, c.file, filepath.Join(dir, name))
		if !strings.Contains(got, c.want) || (c.want == "" && got != "") {
			t.Errorf("%s: got %q, want %q", c.file, got, c.want)
		}
	}
}
