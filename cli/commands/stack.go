package commands

import (
	"context"
	"strings"

	"github.com/spf13/cobra"
)

func (a *app) stackCommand() *cobra.Command {
	var all bool
	cmd := a.command("stack GROUP CLIENT", "Show the thread stacks of a member, if its client library reports them",
		func(ctx context.Context, args []string) error { return a.memberStack(ctx, args[0], args[1], all) })
	cmd.Flags().BoolVarP(&all, "all", "a", false, "include the threads that are not in a listener")
	return cmd
}

func (a *app) memberStack(ctx context.Context, group, id string, all bool) error {
	brokers, _, err := a.FindGroup(ctx, group)
	if err != nil {
		return err
	}
	stack, err := a.MemberStack(ctx, brokers, group, id)
	if err != nil {
		return err
	}
	a.out.Object(map[string]string{"clientId": id, "stack": stack})

	// A JVM has a hundred threads, among which the one that hangs is hard to find.
	if busy := listenerThreads(stack); busy != "" && !all && !a.json {
		a.note("these are the threads that are in a listener; --all includes the others")
		stack = busy
	}
	for line := range strings.Lines(strings.ReplaceAll(stack, "\t", "    ")) {
		a.out.Line("%s", strings.TrimRight(line, "\r\n"))
	}
	return nil
}

// listenerThreads returns the threads of a dump in which Java's Remoting or gRPC client is calling
// the application. Both end each thread with an empty line (UtilAll.jstack, Utilities.stackTrace).
func listenerThreads(dump string) string {
	var busy strings.Builder
	for thread := range strings.SplitAfterSeq(dump, "\n\n") {
		if strings.Contains(thread, "$ConsumeRequest.run(") || strings.Contains(thread, ".ConsumeTask.call(") {
			busy.WriteString(thread)
		}
	}
	return busy.String()
}
