package bench

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"peregrine/internal/exit"
)

// runBench runs `peregrine bench` with args in this process and returns the exit code.
func runBench(args []string, stdout, stderr io.Writer) int {
	return runBenchUntil(context.Background(), args, stdout, stderr)
}

// runBenchUntil is runBench for a command that is interrupted when ctx ends.
func runBenchUntil(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	root := &cobra.Command{Use: "peregrine"}
	root.AddCommand(Command())
	root.SetContext(ctx)
	return exit.Run(root, append([]string{"bench"}, args...), stdout, stderr)
}
