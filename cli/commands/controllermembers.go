package commands

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/loop"
	"peregrine/wire"
)

// memberChange adds or removes one controller.
type memberChange struct {
	code   wire.RequestCode
	member wire.ControllerMemberRequestHeader
	list   string // the controllers to ask for the leader
	wait   time.Duration
}

// memberCommands returns those that change the controllers. list is the value of --controller.
func (a *app) memberCommands(list *string) []*cobra.Command {
	var wait time.Duration
	add := a.command("add-member ID HOST:PORT", "Add a running, empty controller", func(ctx context.Context, args []string) error {
		member := wire.ControllerMemberRequestHeader{ID: args[0], Addr: args[1]}
		return a.changeMember(ctx, &memberChange{wire.RequestAddController, member, *list, wait}, "added", "is a member")
	})
	remove := a.command("remove-member ID", "Remove a controller from the group", func(ctx context.Context, args []string) error {
		if err := a.confirm("remove controller %s from its group", args[0]); err != nil {
			return err
		}
		member := wire.ControllerMemberRequestHeader{ID: args[0]}
		return a.changeMember(ctx, &memberChange{wire.RequestRemoveController, member, *list, wait}, "removed", "is not a member")
	})
	commands := []*cobra.Command{add, a.destructive(remove)}
	for _, cmd := range commands {
		cmd.Flags().DurationVar(&wait, "wait", time.Minute, "give up after this `DURATION`; the command can be repeated")
	}
	return commands
}

func (a *app) changeMember(ctx context.Context, change *memberChange, action, outcome string) error {
	peers, err := a.awaitMemberChange(ctx, change)
	if err != nil {
		return err
	}
	a.out.Object(map[string]any{"action": action, "controller": change.member.ID, "peers": peers})
	a.out.Line("controller %s %s; put this into the files of the nodes, which need no restart:", change.member.ID, outcome)
	a.out.Line("controllerDLegerPeers=%s", peers)
	if n := strings.Count(peers, ";") + 1; n%2 == 0 {
		a.note("%d controllers survive no more failures than %d; add or remove another", n, n-1)
	}
	return nil
}

// awaitMemberChange prints what the change waits for until it is complete, and returns the members.
func (a *app) awaitMemberChange(ctx context.Context, change *memberChange) (peers string, _ error) {
	members, _, err := a.Controllers(ctx, change.list)
	if len(members) == 0 && err != nil {
		return "", err
	}
	for _, m := range members { // the one that the user has named may fail meanwhile
		change.list = strings.Trim(change.list, "; ") + ";" + m.Addr
	}
	deadline := time.Now().Add(change.wait)
	poll := loop.Backoff{Min: 50 * time.Millisecond, Max: time.Second}
	for shown := ""; poll.Sleep(ctx); {
		progress, err := a.stepMemberChange(ctx, change)
		if err != nil || progress.Pending == "" {
			return progress.Peers, err
		}
		if time.Now().After(deadline) {
			return "", fmt.Errorf("the change is incomplete after %v: %s; see the controllers' logs, and repeat the command",
				change.wait, progress.Pending)
		}
		if progress.Pending != shown {
			a.note("waiting: %s", progress.Pending)
			shown = progress.Pending
		}
	}
	return "", ctx.Err()
}

// stepMemberChange sends one request. A failure that an election ends is reported as pending.
func (a *app) stepMemberChange(ctx context.Context, change *memberChange) (progress wire.ControllerMemberResponseHeader, _ error) {
	defer a.Close() // so that the next step connects to a controller that has returned
	_, leader, err := a.Controllers(ctx, change.list)
	if err != nil {
		progress.Pending = err.Error()
		return progress, nil
	}
	response, err := a.Call(ctx, leader, change.code, change.member, nil)
	switch {
	case errors.Is(err, admin.ErrNoResponse), admin.RejectedWith(err, wire.ResponseControllerNotLeader),
		admin.RejectedWith(err, wire.ResponseSystemBusy):
		progress.Pending = err.Error()
		return progress, nil
	case admin.RejectedWith(err, wire.ResponseRequestCodeNotSupported):
		return progress, fmt.Errorf("%s cannot change its members: it is Apache RocketMQ's, or needs an upgrade", leader)
	case err != nil:
		return progress, err
	}
	err = wire.DecodeHeader(response, &progress)
	return progress, admin.Malformed(leader, err)
}
