package bench

import (
	"context"
	"strings"
	"testing"

	"peregrine/bench/generator"
	"peregrine/internal/exit"
	"peregrine/internal/testutil"
)

func TestRelayServesOneRunAfterAnother(t *testing.T) {
	for _, dir := range []string{"", t.TempDir()} {
		relay, err := generator.NewRelay("127.0.0.1:0", dir)
		testutil.Must(t, err)
		ctx, stop := context.WithCancel(t.Context())
		result := make(chan error, 1)
		go func() { result <- relay.Serve(ctx) }()
		for _, flags := range []string{"send --inflight 8", "e2e --rate 0 --inflight 2", "e2e --rate 0 --inflight 1 --size 300000"} {
			var out strings.Builder
			code := runBench(strings.Fields(flags+" --connections 2 --duration 50ms --warmup 0 --addr "+relay.Addr), &out, &out)
			if code != exit.OK {
				t.Errorf("%s with --dir %q: exit code %d: %s", flags, dir, code, &out)
			}
		}
		stop()
		testutil.Must(t, <-result)
	}
}
