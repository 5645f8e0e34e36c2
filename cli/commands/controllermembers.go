package commands

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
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
	add := a.command("add-member ID HOST:PORT", "Add a running controller with an empty directory",
		func(ctx context.Context, args []string) error {
			member := wire.ControllerMemberRequestHeader{ID: args[0], Addr: args[1]}
			return a.changeMember(ctx, &memberChange{wire.RequestAddController, member, *list, wait}, "added", "is a member")
		})
	remove := a.command("remove-member ID", "Remove a controller from the Raft group", func(ctx context.Context, args []string) error {
		if err := a.confirm("remove controller %s from its group", args[0]); err != nil {
			return err
		}
		member := wire.ControllerMemberRequestHeader{ID: args[0]}
		return a.changeMember(ctx, &memberChange{wire.RequestRemoveController, member, *list, wait}, "removed", "is not a member")
	})
	commands := []*cobra.Command{add, a.destructive(remove)}
	for _, cmd := range commands {
		cmd.Flags().DurationVar(&wait, "wait", time.Minute,
			"stop waiting for the change of controllers after this `DURATION`; the command can be repeated")
	}
	return commands
}

func (a *app) changeMember(ctx context.Context, change *memberChange, action, outcome string) error {
	change.list = a.controllerList(ctx, change.list)
	peers, err := a.awaitMemberChange(ctx, change)
	if err != nil {
		return err
	}
	a.out.Object(map[string]any{"action": action, "controller": change.member.ID, "peers": peers})
	a.out.Line("controller %s %s; put this into the configuration file of each node, which needs no restart:", change.member.ID, outcome)
	a.out.Line("controllerDLegerPeers=%s", peers)
	if n := strings.Count(peers, ";") + 1; n%2 == 0 {
		a.note("%d controllers survive no more failures than %d controllers do; add or remove another, to get an odd number", n, n-1)
	}
	return nil
}

// awaitMemberChange prints what the change waits for until it is complete, and returns the members.
func (a *app) awaitMemberChange(ctx context.Context, change *memberChange) (peers string, _ error) {
	members, _, err := a.Controllers(ctx, change.list)
	if len(members) == 0 && err != nil {
		return "", err
	}
	// Add all members to the addresses to ask. The controller that the user has named may fail
	// while the command waits.
	for _, m := range members {
		change.list = strings.Trim(change.list, "; ") + ";" + m.Addr
	}
	err = a.within(change.wait).await(ctx, func(ctx context.Context) (err error) {
		peers, err = a.stepMemberChange(ctx, change)
		return err
	})
	return peers, err
}

// stepMemberChange sends one request, and fails unless the change is then complete.
func (a *app) stepMemberChange(ctx context.Context, change *memberChange) (peers string, _ error) {
	_, leader, err := a.Controllers(ctx, change.list)
	if err != nil {
		return "", err
	}
	response, err := a.Call(ctx, leader, change.code, change.member, nil)
	switch {
	case admin.RejectedWith(err, wire.ResponseControllerInvalidRequest):
		return "", admin.Refusef("%v", err)
	case admin.IsUnsupported(err):
		return "", admin.Refusef("%s cannot change its members: it is Apache RocketMQ's, or needs an upgrade", leader)
	case err != nil:
		return "", err
	}
	var progress wire.ControllerMemberResponseHeader
	if err := wire.DecodeHeader(response, &progress); err != nil {
		return "", admin.Malformed(leader, err)
	}
	if progress.Pending != "" {
		return "", errors.New(progress.Pending)
	}
	return progress.Peers, nil
}
