package bench

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"peregrine/bench/generator"
)

func relayCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "relay", Short: "Serve sends and pulls with the least possible work, as a floor for a broker's figures"}
	listen := cmd.Flags().String("listen", "127.0.0.1:10931", "where to accept connections, host:port")
	dir := cmd.Flags().String("dir", "", "make each message durable in this directory before answering; by default nothing is stored")
	return withRun(cmd, func(ctx context.Context, stdout, _ io.Writer) error {
		s, err := generator.NewRelay(*listen, *dir)
		if err != nil {
			return err
		}
		fmt.Fprintln(stdout, "the relay listens on", s.Addr)
		return s.Serve(ctx)
	})
}
