//go:build integration

package interop

import (
	"encoding/json"
	"fmt"
	"maps"
	"testing"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// AwaitRoute waits until the route of a topic has exactly the given permission for each broker.
func AwaitRoute(t *testing.T, nameServer, topic string, want map[string]int32) {
	t.Helper()
	var r Response
	var err error
	defer func() {
		if t.Failed() {
			t.Logf("last route: code %d, %s, %v", r.Code, r.Body, err)
		}
	}()
	testutil.Eventually(t, fmt.Sprintf("%s to route %s to %v", nameServer, topic, want), func() bool {
		var route wire.TopicRouteData
		r, err = Call(nameServer, int(wire.RequestGetRouteInfoByTopic), map[string]string{"topic": topic}, nil)
		if err != nil || r.Code == 0 && wire.DecodeBody(r.Body, &route) != nil {
			return false
		}
		got := map[string]int32{}
		for _, q := range route.QueueDatas {
			got[q.BrokerName] = q.Perm
		}
		return maps.Equal(got, want)
	})
}

// MustCall is Call for a request that must succeed.
func MustCall(t *testing.T, addr string, code wire.RequestCode, fields map[string]string, body string) Response {
	t.Helper()
	r, err := Call(addr, int(code), fields, []byte(body))
	if err != nil || r.Code != 0 {
		t.Fatalf("request %d: code %d, %s, %v", code, r.Code, r.Remark, err)
	}
	return r
}

// CallOK sends a request and turns an unsuccessful response into an error. The response is valid
// until the next read.
func CallOK(c *RawClient, code wire.RequestCode, header any, body string) (*wire.Command, error) {
	cmd, err := c.Call(code, header, []byte(body))
	if err == nil && cmd.Code != 0 {
		err = fmt.Errorf("code %d: response %d, %s", code, cmd.Code, cmd.Remark)
	}
	return cmd, err
}

// UnmarshalFastjson is json.Unmarshal for the dialect that Apache RocketMQ writes.
func UnmarshalFastjson(data []byte, v any) error {
	standard, err := wire.StandardJSON(data)
	if err != nil {
		return err
	}
	return json.Unmarshal(standard, v)
}

// Properties encodes the properties of a message, which are given as name, value, name, value.
func Properties(pairs ...string) string {
	var text []byte
	for i := 0; i < len(pairs); i += 2 {
		text = message.AppendProperty(text, pairs[i], pairs[i+1])
	}
	return string(text)
}

// RoutedMaster returns the master that a name server lists, or "".
func RoutedMaster(nameServer string) (string, error) {
	c, err := DialRaw(nameServer)
	if err != nil {
		return "", err
	}
	defer c.Close()
	var info wire.ClusterInfo
	cmd, err := CallOK(c, wire.RequestGetBrokerClusterInfo, nil, "")
	if err == nil {
		err = wire.DecodeBody(cmd.Body, &info)
	}
	return info.BrokerAddrTable["broker-a"].BrokerAddrs[0], err
}

// AwaitMaster waits until a name server names r as the master.
func AwaitMaster(nameServer string, r *Replica) {
	r.T.Helper()
	Await(r.T, fmt.Sprint("a route to ", r), func() error {
		var route wire.TopicRouteData
		a, err := Call(nameServer, RequestRouteInfoByTopic, Conf{"topic": TemplateTopic}, nil)
		return Unless(err == nil && wire.DecodeBody(a.Body, &route) == nil && len(route.BrokerDatas) == 1 &&
			route.BrokerDatas[0].BrokerAddrs[0] == r.Addr(), "%s, %v", a.Body, err)
	})
}
