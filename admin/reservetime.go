package admin

import (
	"context"
	"fmt"
	"strconv"
	"strings"
)

// ReserveTimeAttribute is the attribute that has the hours for which a topic keeps its messages.
const ReserveTimeAttribute = "reserve.time"

// ReserveHours turns a value of reserve.time such as 30d or 12h into the plain hours that brokers
// expect. It returns any other value unchanged.
func ReserveHours(value string) string {
	for suffix, hours := range map[string]uint64{"d": 24, "h": 1} {
		number, hasSuffix := strings.CutSuffix(value, suffix)
		if n, err := strconv.ParseUint(number, 10, 32); hasSuffix && err == nil {
			return strconv.FormatUint(n*hours, 10)
		}
	}
	return value
}

// CheckReserveTime examines a change of reserve.time on one broker. old is the topic's present
// value, and changes are the arguments of AttributeChanges. It fails if the broker would delete the
// messages earlier than the new value says. shortensTo is the hours for which messages will be
// kept, if the change ends older messages, and otherwise 0.
func (c *Client) CheckReserveTime(ctx context.Context, b Server, old string, changes []string) (shortensTo int64, _ error) {
	given, _ := Pairs("attribute", changes) // AttributeChanges reports a mistake
	value, isGiven := given[ReserveTimeAttribute]
	if !isGiven || ReserveHours(value) == old {
		return 0, nil
	}
	before, after := int64(FirstNumber(old)), int64(FirstNumber(ReserveHours(value)))
	settings, err := c.Settings(ctx, b)
	if IsDenied(err) {
		c.note("warning: this user may not read the settings of %s, so it is unknown whether %s can be kept", b.Name, ReserveTimeAttribute)
		return max(after, 0), nil
	}
	// Apache RocketMQ lacks the key. It applies the attribute only in its own tier.
	tier, isPeregrine := settings["peregrine.tier"]
	if err != nil || !isPeregrine {
		return 0, err
	}
	local := int64(FirstNumber(settings["fileReservedTime"]))
	usual := local
	if tier != "" {
		usual = max(local, int64(FirstNumber(settings["peregrine.tierReservedTime"])))
	} else if after > local {
		return 0, fmt.Errorf("%s=%s cannot be kept: %s deletes all messages after %d hours; "+
			"set peregrine.tier to a directory or a bucket there, or raise fileReservedTime", ReserveTimeAttribute, value, b.Name, local)
	}
	if before <= 0 {
		before = usual
	}
	if after <= 0 {
		after = usual
	}
	if after < before && (tier != "" || after < local) {
		return after, nil
	}
	return 0, nil
}
