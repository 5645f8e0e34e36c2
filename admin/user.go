package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"peregrine/wire"
)

// UserBrokers returns the brokers on which users are read or, with changing, changed. They include
// the slaves, since a slave of Apache RocketMQ has its own users. A slave's name has its id
// appended. A change is limited to one cluster, and leaves out peregrine's slaves.
func (c *Client) UserBrokers(ctx context.Context, changing bool) ([]Server, error) {
	intent := Reading
	if changing {
		intent = ForAllMembers
	}
	if err := c.Begin(ctx, intent); err != nil {
		return nil, err
	}
	replicas, err := c.Replicas(ctx)
	if err == nil && changing {
		err = ExpectOneCluster(replicas)
	}
	if err == nil && changing {
		replicas, err = c.WithOwnUsers(ctx, replicas)
	}
	return withSlaveIDs(replicas), err
}

// withSlaveIDs appends the id to the name of each slave, in place.
func withSlaveIDs(replicas []Server) []Server {
	for i, b := range replicas {
		if b.ID != 0 {
			replicas[i].registered = b.Name
			replicas[i].Name = fmt.Sprint(b.Name, "/", b.ID)
		}
	}
	return replicas
}

// WithOwnUsers leaves out peregrine's slaves, which get their master's users and refuse changes.
// If such a slave has no master, it comes last instead, unless the catalog brings it the change.
// The change then reaches the other brokers, and fails with the reason instead of seeming complete.
func (c *Client) WithOwnUsers(ctx context.Context, replicas []Server) (own []Server, _ error) {
	follows, err := Each(replicas, func(b Server) (bool, error) {
		if b.ID == 0 {
			return false, nil
		}
		info, err := c.RuntimeInfo(ctx, b)
		_, logs := info["stateHistory"]
		return logs, err
	})
	for i, b := range replicas {
		if !follows[i] {
			own = append(own, b)
		}
	}
	for i, b := range replicas {
		lacksMaster := i == 0 || replicas[i-1].Name != b.Name // a master precedes its slaves
		catchesUp := c.Shares(b) && c.Shares(own...)
		if follows[i] && lacksMaster && !catchesUp {
			own = append(own, b)
		}
	}
	return own, err
}

// Users returns a broker's users, or only the named one, without their passwords.
func (c *Client) Users(ctx context.Context, b Server, name []string) (list []wire.UserInfo, err error) {
	if len(name) == 0 {
		err = c.GetOptional(ctx, b, wire.RequestAuthListUser, wire.ListUsersRequestHeader{}, &list)
	} else {
		list = make([]wire.UserInfo, 1)
		err = c.GetOptional(ctx, b, wire.RequestAuthGetUser, wire.UserRequestHeader{Username: name[0]}, &list[0])
	}
	for i := range list {
		list[i].Password = ""
	}
	slices.SortFunc(list, func(a, b wire.UserInfo) int { return cmp.Compare(a.Username, b.Username) })
	return slices.DeleteFunc(list, func(u wire.UserInfo) bool { return u.Username == "" }), err
}

// UserNames returns the sorted names of the first broker's users.
func (c *Client) UserNames(ctx context.Context) (names []string, err error) {
	brokers, err := c.Brokers(ctx)
	if len(brokers) == 0 {
		return nil, err
	}
	users, err := c.Users(ctx, brokers[0], nil)
	for _, u := range users {
		names = append(names, u.Username)
	}
	return names, err
}

// SplitByUser returns the brokers that have a user and those that do not.
func (c *Client) SplitByUser(ctx context.Context, brokers []Server, name string) (with, without []Server, err error) {
	found, err := Each(brokers, func(b Server) ([]wire.UserInfo, error) { return c.Users(ctx, b, []string{name}) })
	for i, b := range brokers {
		if len(found[i]) > 0 {
			with = append(with, b)
		} else {
			without = append(without, b)
		}
	}
	return with, without, err
}
