package commands

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/admin/admintest"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/client"
)

// bodiesSentBy runs a command with a standard input, and returns the bodies of its messages.
func bodiesSentBy(t *testing.T, line, stdin string) (bodies []string) {
	t.Helper()
	s := admintest.NewServer(t, nil)
	s.SetRespond(func(request *wire.Command, _ *wire.Reply) {
		if wire.RequestCode(request.Code) == wire.RequestSendMessageV2 {
			bodies = append(bodies, string(request.Body))
		}
	})
	if stderr, code := execute(line+flagsFor(s), stdin, io.Discard); code != exit.OK {
		t.Fatalf("%s: exit code %d: %s", line, code, stderr)
	}
	return bodies
}

func TestLinesAreTextButAFileIsBytes(t *testing.T) {
	for encoding, input := range testutil.WithByteOrderMarks("one\r\n消息\r\n") {
		testutil.Equal(t, encoding+": lines", bodiesSentBy(t, "produce T", input), []string{"one", "消息"})
		testutil.Equal(t, encoding+": --file", bodiesSentBy(t, "produce T --file -", input), []string{input})
	}
	testutil.Equal(t, "lines in GBK", bodiesSentBy(t, "produce T", "\xcf\xfb\n\xcf\xa2\n"), []string{"\xcf\xfb", "\xcf\xa2"})
}

func TestImportHonoursAByteOrderMark(t *testing.T) {
	for encoding, input := range testutil.WithByteOrderMarks(`{"body":"one"}` + "\r\n" + `{"body":"消息"}` + "\r\n") {
		path := filepath.Join(t.TempDir(), "export")
		testutil.Equal(t, "writing the file", os.WriteFile(path, []byte(input), 0o600), nil)
		testutil.Equal(t, encoding+": a file", bodiesSentBy(t, "topic import T "+path, ""), []string{"one", "消息"})
		testutil.Equal(t, encoding+": the standard input", bodiesSentBy(t, "topic import T", input), []string{"one", "消息"})
	}
}

func TestAByteOrderMarkIsNoPartOfAPassword(t *testing.T) {
	for encoding, input := range testutil.WithByteOrderMarks("pässword\r\n") {
		path := filepath.Join(t.TempDir(), "password")
		testutil.Equal(t, "writing the file", os.WriteFile(path, []byte(input), 0o600), nil)
		for _, source := range []string{path, "-"} {
			password, err := (&app{stdin: strings.NewReader(input)}).readPassword(source)
			testutil.Equal(t, encoding+": error", err, nil)
			testutil.Equal(t, encoding+" from "+source, password, "pässword")
		}
	}
}

func TestToolsFileHonoursAByteOrderMark(t *testing.T) {
	home := t.TempDir()
	t.Setenv("ROCKETMQ_HOME", home)
	testutil.Equal(t, "making conf", os.Mkdir(filepath.Join(home, "conf"), 0o700), nil)
	for encoding, input := range testutil.WithByteOrderMarks("accessKey: ops\r\nsecretKey: 012345\r\nother: 1\r\n") {
		testutil.Equal(t, "writing the file", os.WriteFile(filepath.Join(home, "conf", "tools.yml"), []byte(input), 0o600), nil)
		var s client.Security
		testutil.Equal(t, encoding+": error", toolsSecurity(&s), nil)
		testutil.Equal(t, encoding, s.Credentials.AccessKey+" "+s.Credentials.SecretKey, "ops 012345")
	}
}
