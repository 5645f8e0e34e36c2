package protocols

import (
	"encoding/binary"
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"testing"
	"time"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/testutil"
	"peregrine/wire"
	"peregrine/wire/wiretest"
)

// tenantRequest has its extFields and its body as JSON text, so that a name can be repeated.
type tenantRequest struct {
	code         wire.RequestCode
	fields, body string
}

// tenantRequests name the group G and the topic T, which the tenant may use. They lack the fields
// that the broker does not need.
var tenantRequests = []tenantRequest{
	{wire.RequestHeartBeat, ``,
		`{"clientID":"c","consumerDataSet":[{"groupName":"G","subscriptionDataSet":[{"topic":"T","subString":"*"}]}]}`},
	{wire.RequestLockBatchMQ, ``, `{"clientId":"c","consumerGroup":"G","mqSet":[{"topic":"T","brokerName":"test"}]}`},
	{wire.RequestQueryAssignment, ``, `{"clientId":"c","consumerGroup":"G","topic":"T","messageModel":"BROADCASTING"}`},
	{wire.RequestSendMessage, `"topic":"T","queueId":"0","sysFlag":"0","bornTimestamp":"1","flag":"0"`, `text`},
	{wire.RequestSendMessageV2, `"b":"T","e":"0","f":"0","g":"1","h":"0"`, `text`},
	{wire.RequestPullMessage,
		`"consumerGroup":"G","topic":"T","queueId":"0","queueOffset":"0","maxMsgNums":"1","sysFlag":"5","commitOffset":"1"`, ``},
	{wire.RequestUpdateConsumerOffset, `"consumerGroup":"G","topic":"T","queueId":"0","commitOffset":"1"`, ``},
	{wire.RequestPopMessage, `"consumerGroup":"G","topic":"T","queueId":"0","maxMsgNums":"1","invisibleTime":"60000"`, ``},
}

// misspellings returns text with one member at a time naming the forbidden group H or the forbidden
// topic Other. The member has another spelling, and stands alone, before or after the valid one.
func misspellings(text string) (all []string) {
	for _, member := range regexp.MustCompile(`"(\w+)":"([GT])"`).FindAllStringSubmatch(text, -1) {
		valid, name := member[0], member[1]
		forbidden := map[string]string{"G": "H", "T": "Other"}[member[2]]
		escaped := fmt.Sprintf(`\u%04x%s`, name[0], name[1:])
		// Unicode folds the long s to s, and the dotless i has I as its capital.
		folded := strings.NewReplacer("s", "\u017f", "i", "\u0131").Replace(name)
		for _, spelling := range []string{name, strings.ToUpper(name), escaped, folded} {
			other := fmt.Sprintf(`"%s":"%s"`, spelling, forbidden)
			for _, members := range []string{other, other + "," + valid, valid + "," + other} {
				all = append(all, strings.Replace(text, valid, members, 1))
			}
		}
	}
	return all
}

// forbiddenTopic matches the topic Other in a record, where it follows its length, and in a queue.
var forbiddenTopic = regexp.MustCompile(`\x05Other|"topic":"Other"`)

// However a tenant spells a request, access control must judge the names that the handler then
// uses. Otherwise the request would read or change a group or a topic that is forbidden.
func FuzzSpellingsStayWithinPermissions(f *testing.F) {
	quiet := WithOptions(broker.Options{Logger: slog.New(slog.DiscardHandler)})
	b := Start(f, quiet, WithACL())
	b.AddUser("tenant", "Allow Topic:T Pub,Sub", "Allow Group:G Sub")
	b.UpdateGroup(`{"groupName":"G"}`)
	b.UpdateGroup(`{"groupName":"H"}`)
	b.Admin.Put("T", "")
	b.Admin.Put("Other", "")
	b.Settle()
	before := forbiddenState(b)
	for i, r := range tenantRequests {
		tenant := b.As("tenant")
		if response := r.send(tenant); response == nil || response.Code != 0 {
			f.Fatalf("the valid request %v got %+v", r, response)
		}
		tenant.Close()
		for _, fields := range misspellings(r.fields) {
			f.Add(uint8(i), fields, r.body)
		}
		for _, body := range misspellings(r.body) {
			f.Add(uint8(i), r.fields, body)
		}
	}
	f.Fuzz(func(t *testing.T, index uint8, fields, body string) {
		b.T = t
		b.Admin.T = t
		// The connection stays open during the checks, since its registrations end with it.
		response := tenantRequest{tenantRequests[int(index)%len(tenantRequests)].code, fields, body}.send(b.As("tenant"))
		if response != nil && forbiddenTopic.Match(response.Body) {
			t.Errorf("the response shows the forbidden topic: %q", response.Body)
		}
		testutil.Equal(t, "the state of the forbidden group and topic", forbiddenState(b), before)
	})
}

func (r tenantRequest) frame() []byte {
	header := fmt.Sprintf(`{"extFields":{%s},"code":%d,"flag":0,"opaque":1,"version":%d}`, r.fields, r.code, wire.Version)
	frame := binary.BigEndian.AppendUint32(nil, uint32(4+len(header)+len(r.body)))
	frame = binary.BigEndian.AppendUint32(frame, uint32(len(header)))
	return append(frame, header+r.body...)
}

// send returns nil if the request gets no response soon, as is right for a malformed header.
func (r tenantRequest) send(c *Client) *wire.Command {
	// The signer sorts the fields, but their order decides which of two spellings is read last. So
	// only the signature is taken from its frame.
	sorted, err := c.Signer.AppendSigned(nil, r.frame())
	if err != nil {
		return nil
	}
	signed, err := wiretest.Decode(sorted)
	if err != nil {
		return nil
	}
	signature, _ := signed.GetExt("Signature")
	r.fields = strings.TrimSuffix(fmt.Sprintf(`"AccessKey":"tenant","Signature":%q,%s`, signature, r.fields), ",")
	if c.WriteRaw(r.frame(), time.Minute) != nil {
		return nil
	}
	for {
		cmd, err := c.ReadCommand(5 * time.Second)
		if err != nil {
			return nil
		}
		if cmd.IsResponse() {
			return cmd
		}
	}
}

// forbiddenState describes what a request could have changed about the group H and the topic Other.
func forbiddenState(b *Broker) (state string) {
	b.Settle()
	describe := func(code wire.RequestCode, header any, body string) {
		response := b.Admin.Call(code, header, []byte(body))
		offset, _ := response.GetExt("offset")
		state += fmt.Sprintf("request %d: code %d %s %s\n", code, response.Code, offset, response.Body)
	}
	describe(wire.RequestGetMaxOffset, wire.TopicQueueRequestHeader{Topic: "Other"}, "")
	describe(wire.RequestQueryTopicConsumeByWho, wire.TopicRequestHeader{Topic: "Other"}, "")
	describe(wire.RequestGetConsumerListByGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: "H"}, "")
	describe(wire.RequestQueryTopicsByConsumer, wire.GroupRequestHeader{Group: "H"}, "")
	for group, topic := range map[string]string{"G": "Other", "H": "T"} {
		lock := fmt.Sprintf(`{"clientId":"admin","consumerGroup":%q,"mqSet":[{"topic":%q,"brokerName":"test"}]}`, group, topic)
		if granted := b.Admin.MustCall(wire.RequestLockBatchMQ, nil, lock).Body; !strings.Contains(string(granted), "test") {
			state += "the tenant has locked " + topic + " for " + group + "\n"
		}
		b.Admin.MustCall(wire.RequestUnlockBatchMQ, nil, lock)
	}
	return state
}
