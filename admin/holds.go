package admin

import (
	"context"
	"encoding/json"
	"fmt"

	"peregrine/wire"
)

// GroupHolds returns the largest backlogs that retention keeps on a broker. It returns none if the
// broker does not tell, as with Apache RocketMQ, or for a user who may not read its statistics.
func (c *Client) GroupHolds(ctx context.Context, b Server) (holds []wire.GroupHold, _ error) {
	info, err := c.RuntimeInfo(ctx, b)
	if err != nil && !IsDenied(err) {
		return nil, err
	}
	if text := info[wire.GroupHoldsKey]; text != "" {
		if err := json.Unmarshal([]byte(text), &holds); err != nil {
			return nil, fmt.Errorf("%s has sent a malformed list of backlogs: %w", b, err)
		}
	}
	return holds, nil
}
