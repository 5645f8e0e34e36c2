package harness

import (
	"fmt"
	"testing"

	"peregrine/wire"
)

const PropertyFilter = "enablePropertyFilter=true"

func SQLPull(h *wire.PullMessageHeader) *wire.PullMessageHeader {
	h.ExpressionType = []byte(wire.ExpressionSQL92)
	return h
}

func SQLSubscription(topic, expression string, version int) string {
	return fmt.Sprintf(`{"topic":%q,"subString":%q,"expressionType":"SQL92","subVersion":%d}`, topic, expression, version)
}

// JoinSQL adds the connection to group g, and returns a pull of T that relies on the heartbeat.
func (c *Client) JoinSQL(expression string, version int) *wire.PullMessageHeader {
	c.T.Helper()
	c.Request(wire.RequestHeartBeat, []byte(`{"clientID":"c","consumerDataSet":[{"groupName":"g","subscriptionDataSet":[`+
		SQLSubscription("T", expression, version)+`]}]}`))
	h := HeldPullHeader("T", 0, 0, "")
	h.ConsumerGroup, h.SysFlag, h.Subscription = []byte("g"), wire.PullSysFlagSuspend, nil
	return h
}

// SendNumbered sends messages to queue 0 whose body and property n are the numbers.
func (c *Client) SendNumbered(topic, properties string, numbers ...int) {
	c.T.Helper()
	for _, n := range numbers {
		c.MustSend(SendHeader(topic, 0, fmt.Sprintf("n\x01%d\x02%s", n, properties)), fmt.Append(nil, n))
	}
}

// PullResult returns the code, next offset and bodies of a pull response.
func PullResult(t *testing.T, cmd *wire.Command) (code wire.ResponseCode, next int64, bodies string) {
	t.Helper()
	var h wire.PullMessageResponse
	if err := h.Decode(cmd); err != nil {
		t.Fatalf("code %d %s: %v", cmd.Code, cmd.Remark, err)
	}
	for _, v := range Records(t, cmd.Body) {
		bodies += fmt.Sprintf(" %.8s", v.Body)
	}
	return wire.ResponseCode(cmd.Code), h.NextBeginOffset, bodies
}

func ExpectPull(t *testing.T, cmd *wire.Command, want string) {
	t.Helper()
	code, next, bodies := PullResult(t, cmd)
	if got := fmt.Sprintf("code %d next %d%s", code, next, bodies); got != want {
		t.Errorf("%s, want %s", got, want)
	}
}
