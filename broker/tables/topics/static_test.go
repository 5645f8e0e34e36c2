package topics

import (
	"errors"
	"testing"

	"peregrine/broker/state/statefile"
	"peregrine/internal/account"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Every accepted mapping translates in both directions.
func FuzzMapping(f *testing.F) {
	f.Add(`{"bname":"b","totalQueues":4,"hostedQueues":{1:[{"bname":"b","queueId":2}],3:[{"bname":"b","queueId":0}]}}`)
	f.Add(`{"totalQueues":1,"hostedQueues":{0:[]}}`)
	f.Fuzz(func(t *testing.T, body string) {
		var m wire.QueueMapping
		if wire.DecodeBody([]byte(body), &m) != nil || checkMapping(&m) != nil {
			return
		}
		var topic Topic
		topic.setConfig(wire.TopicConfig{Mapping: &m}, account.None)
		for id := range m.HostedQueues {
			if physical, err := topic.PhysicalQueue(id); err != nil || topic.LogicalQueue(physical) != id {
				t.Errorf("queue %d is stored in %d: %v", id, physical, err)
			}
		}
	})
}

func TestMappingsOfApacheAreAdoptedUnlessAQueueHasMoved(t *testing.T) {
	withQueue := func(items string) Options {
		disk := faultfs.New()
		for name, text := range map[string]string{
			"topics.json":            `{"topicConfigTable":{"S":{}}}`,
			"topicQueueMapping.json": `{"topicQueueMappingInfoMap":{"S":{"bname":"b","totalQueues":2,"hostedQueues":{1:[` + items + `]}}}}`,
		} {
			file := statefile.New(disk, name, nil)
			_, _ = file.Load(nil)
			testutil.Must(t, file.Replace([]byte(text)))
		}
		return options(disk, nil)
	}
	if id, err := open(t, withQueue(`{"bname":"b","queueId":5}`)).Find("S").PhysicalQueue(1); id != 5 {
		t.Errorf("queue %d, %v", id, err)
	}
	if _, err := Open(withQueue(`{"bname":"a"},{"bname":"b","gen":1,"logicOffset":10000}`)); !errors.Is(err, errMovedQueue) {
		t.Errorf("with a moved queue: %v", err)
	}
}
