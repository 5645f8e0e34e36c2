package node

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func TestConsumeAndExportSelectTheSameMessages(t *testing.T) {
	t.Parallel()
	s := startServer(t, "enablePropertyFilter=true")
	var moments []string
	for n := range 12 {
		if n%4 == 0 {
			moments = append(moments, nextMoment())
		}
		s.send("T", int32(n%2), fmt.Sprint(n), "KEYS", fmt.Sprint("all k", n%3), "TAGS", fmt.Sprint("t", n%2), "n", fmt.Sprint(n))
	}
	s.awaitCommand("topic describe T --json", `"messages":12`)
	for i, c := range [][2]string{
		{"--key k1", "[1 4 7 10]"},
		{"--key k", "[]"},
		{"--tag t1 --to " + moments[1], "[1 3]"},
		{"--sql n>8 --key all", "[9 10 11]"},
		{"--key k1 --from " + moments[1] + " --to " + moments[2], "[4 7]"},
		{"--to 2", "[0 1 2 3]"},
		{"--from -1 --to 2100-01-01", "[10 11]"},
		{"--to 2020-01-01", "[]"},
	} {
		testutil.Equal(t, "consume "+c[0], fmt.Sprint(s.printedNumbers("consume T "+c[0])), c[1])

		file, copied := t.TempDir()+"/export", fmt.Sprint("Copy", i)
		s.run("topic export T " + file + " " + c[0])
		s.run("topic create --queues 1 " + copied)
		s.awaitCommand("topic describe " + copied)
		s.run("topic import " + copied + " " + file)
		testutil.Eventually(t, "the export with "+c[0], func() bool { return fmt.Sprint(s.printedNumbers("consume "+copied)) == c[1] })
	}

	// A group commits nothing beyond the end.
	s.run("consume T --group g --to " + moments[2])
	s.awaitCommand("consume T --group g --template <{{.body}}>", "<8>\n<9>\n<10>\n<11>")
	for _, command := range []string{"consume T", "topic export T"} {
		s.awaitError(command+" --key=", "must not be empty")
		s.awaitError(command+" --from 1h --to 2h", "ends before it begins")
		s.awaitError(command+" --sql n>", "code 23")
	}
	s.awaitError("consume T --to 1h --follow", "follow")
}

func TestListsShortenABodyThatIsNotText(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	s.createGroup("g")
	id := s.send("T", 0, strings.Repeat("\xff", 5000))
	s.sendBack("g", id, -1)
	for _, line := range []string{"dlq list g", "consume T --from 1d"} {
		s.awaitCommand(line, " "+strings.Repeat(`\xff`, 32)+"… (5000 bytes; see --json)\n")
	}
	s.awaitCommand("message id T "+id, strings.Repeat(`\xff`, 5000))
}
