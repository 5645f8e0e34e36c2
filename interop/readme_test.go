//go:build integration

package interop

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// It does not run in parallel with other JVMs, because the example keeps the timeout of 3 s.
func TestReadmeExampleWorks(t *testing.T) {
	classPath := need(t, "readme", func() (string, error) { return bed.tools.ClientClassPath("5.5.0") })
	readme, err := os.ReadFile("../README.md")
	if err != nil {
		t.Fatal(err)
	}
	_, rest, found := strings.Cut(string(readme), "```java\n")
	program, _, closed := strings.Cut(rest, "```")
	if !found || !closed {
		t.Fatal("README.md has no Java example")
	}
	if runs, err := os.ReadFile("java/First.java"); err != nil || string(runs) != program {
		t.Errorf("java/First.java differs from the example in README.md (%v)", err)
	}
	broker := startBroker(t, brokerConfigs()[0], false)
	program = strings.ReplaceAll(program, "127.0.0.1:9876", broker.NameServer())
	program = strings.ReplaceAll(program, "FirstTopic", "FirstTopicOfTheReadme")
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "First.java"), []byte(program), 0o644); err != nil {
		t.Fatal(err)
	}
	out := filepath.Join(dir, "out.log")
	var lines []string
	p, err := StartProcess("First", out,
		command(dir, "java", append(shortLivedJVM("256m"), "-Duser.home="+dir, "-cp", classPath, "First.java")...), func(line []byte) {
			lines = append(lines, string(line))
		})
	if err != nil {
		t.Fatal(err)
	}
	if err := p.Wait(2 * time.Minute); err != nil {
		t.Fatalf("%v\n%s\n%s", err, strings.Join(lines, "\n"), LogTail(out))
	}
	text := strings.Join(lines, "\n")
	if !strings.Contains(text, "SEND_OK") || !strings.Contains(text, "received hello") {
		t.Errorf("the example printed:\n%s\n%s", text, LogTail(out))
	}
}
