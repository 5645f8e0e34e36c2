package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	"peregrine/admin"
	"peregrine/internal/textfile"
	"peregrine/wire"
	"peregrine/wire/client"
)

// passwordBytesMax bounds what is read from the standard input.
const passwordBytesMax = 4 << 10

func (a *app) userCommand() *cobra.Command {
	var change wire.UserInfo
	var passwordFile string
	write := func(code wire.RequestCode) func(context.Context, []string) error {
		return func(ctx context.Context, args []string) error {
			change.Username = args[0]
			return a.writeUser(ctx, code, change, passwordFile)
		}
	}
	create := a.command("create USER", "Create a user; the password is read from the standard input", write(wire.RequestAuthCreateUser))
	update := a.command("update USER", "Change a user's password, type or status", write(wire.RequestAuthUpdateUser))
	for _, cmd := range []*cobra.Command{create, update} {
		cmd.Flags().StringVar(&passwordFile, "password-file", "", "read the user's password from `FILE`; - is the standard input")
		cmd.Flags().StringVar(&change.UserType, "type", "", "the user's `TYPE`: normal, or super for a user who may do everything")
	}
	update.Flags().StringVar(&change.UserStatus, "status", "", "the user's `STATUS`: enable or disable")
	update.MarkFlagsOneRequired("password-file", "type", "status")
	return parent("user", "Manage the users of ACL 2.0",
		a.command("list", "List the users", a.listUsers), a.command("get USER", "Show a user", a.listUsers), create, update,
		a.destructive(a.command("delete USER", "Delete a user and their permissions", a.deleteUser)))
}

func errNoUser(name string) error {
	return fmt.Errorf(`there is no user %q; see "peregrine user list"`, name)
}

// brokersWithUser returns the brokers to which a change of an existing user applies.
func (a *app) brokersWithUser(ctx context.Context, name string) ([]admin.Server, error) {
	brokers, err := a.UserBrokers(ctx, true)
	if err != nil {
		return nil, err
	}
	with, without, err := a.SplitByUser(ctx, brokers, name)
	switch {
	case err != nil:
		return nil, err
	case with == nil:
		return nil, errNoUser(name)
	case without != nil:
		a.note("user %s does not exist on %s", name, strings.Join(admin.BrokerNamesOf(without), ", "))
	}
	return with, nil
}

// brokersWithoutUser lets a repeated create complete an interrupted one, or catch a new broker up.
func (a *app) brokersWithoutUser(ctx context.Context, name string) ([]admin.Server, error) {
	brokers, err := a.UserBrokers(ctx, true)
	if err != nil {
		return nil, err
	}
	with, without, err := a.SplitByUser(ctx, brokers, name)
	switch {
	case err != nil:
		return nil, err
	case without == nil, a.Shares(with...) && a.Shares(without...):
		// Either all brokers have the user, or the brokers with and without the user share the
		// catalog. In the second case, creating the user would replace the existing user's
		// settings.
		return nil, fmt.Errorf(`user %q exists already; see "peregrine user update"`, name)
	case with != nil:
		a.note("user %s exists on %s and is not changed there", name, strings.Join(admin.BrokerNamesOf(with), ", "))
	}
	return without, nil
}

func (a *app) listUsers(ctx context.Context, name []string) error {
	brokers, err := a.UserBrokers(ctx, false)
	if err != nil {
		return err
	}
	lists, err := admin.Each(brokers, func(b admin.Server) ([]wire.UserInfo, error) { return a.Users(ctx, b, name) })
	if err != nil {
		return err
	}
	if len(name) > 0 && len(slices.Concat(lists...)) == 0 {
		return errNoUser(name[0])
	}
	a.out.Table("BROKER", "USER", "TYPE", "STATUS")
	for i, b := range brokers {
		for _, u := range lists[i] {
			a.out.Row(map[string]string{"broker": b.Name, "user": u.Username, "type": u.UserType, "status": u.UserStatus},
				b.Name, u.Username, u.UserType, u.UserStatus)
		}
	}
	return nil
}

// oneOf returns the choice that equals value except for case. An empty value stays empty.
func oneOf(what, value string, choices ...string) (string, error) {
	if i := slices.IndexFunc(choices, func(c string) bool { return strings.EqualFold(c, value) }); i >= 0 {
		return choices[i], nil
	} else if value != "" {
		return "", admin.Usagef("invalid %s %q: expected one of %s", what, value, strings.ToLower(strings.Join(choices, ", ")))
	}
	return "", nil
}

// writeUser creates or updates a user.
func (a *app) writeUser(ctx context.Context, code wire.RequestCode, user wire.UserInfo, passwordFile string) (err error) {
	action, choose := "updated", a.brokersWithUser
	if code == wire.RequestAuthCreateUser {
		action, choose = "created", a.brokersWithoutUser
		user.UserType = cmp.Or(user.UserType, wire.UserNormal)
		passwordFile = cmp.Or(passwordFile, "-")
	}
	user.UserType, err = oneOf("type", user.UserType, wire.UserNormal, wire.UserSuper)
	if err != nil {
		return err
	}
	user.UserStatus, err = oneOf("status", user.UserStatus, wire.UserEnabled, wire.UserDisabled)
	if err != nil {
		return err
	}
	if passwordFile != "" {
		user.Password, err = a.readPassword(passwordFile)
		if err != nil {
			return admin.Usagef("reading the password: %w", err)
		}
	}
	brokers, err := choose(ctx, user.Username)
	if err == nil {
		err = a.CallAll(ctx, brokers, code, wire.UserRequestHeader{Username: user.Username}, user)
	}
	return a.doneUnless(err, action, "user", user.Username, brokers)
}

// readPassword reads a file or, for "-", the standard input. A terminal does not echo it.
func (a *app) readPassword(path string) (password string, err error) {
	var typed []byte
	switch stdin, isFile := a.stdin.(*os.File); {
	case path != "-":
		password, err = client.ReadSecret(path)
	case isFile && isTerminal(stdin):
		fmt.Fprint(a.stderr, "New password: ")
		typed, err = term.ReadPassword(int(stdin.Fd()))
		fmt.Fprintln(a.stderr)
	default:
		typed, err = io.ReadAll(io.LimitReader(textfile.NewReader(a.stdin), passwordBytesMax))
	}
	password += strings.TrimRight(string(typed), "\r\n")
	if err == nil && !isValidPassword(password) {
		err = errors.New("expected the password on one line that is not empty")
	}
	return password, err
}

func isValidPassword(text string) bool {
	return text != "" && len(text) < passwordBytesMax && !strings.ContainsAny(text, "\r\n")
}

func (a *app) deleteUser(ctx context.Context, args []string) error {
	brokers, err := a.brokersWithUser(ctx, args[0])
	if err == nil {
		err = a.confirm("delete user %s and their permissions on %s", args[0], strings.Join(admin.BrokerNamesOf(brokers), ", "))
	}
	if err == nil {
		err = a.CallAll(ctx, brokers, wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: args[0]}, nil)
	}
	return a.doneUnless(err, "deleted", "user", args[0], brokers)
}
