//go:build integration && measure

package cluster

import (
	"fmt"
	"testing"
	"time"

	"peregrine/interop"
	"peregrine/wire"
)

// TestMeasureCatalog times a change, and a new name, with 20 names, 10,000 topics and 1,000 users.
func TestMeasureCatalog(t *testing.T) {
	k := startBrokerNames(t)
	k.common["mappedFileSizeCommitLog"] = "16777216"
	var all []*interop.Replica
	for i := range 20 {
		r := k.serve(k.prepare(fmt.Sprint("b", i)))
		all = append(all, r)
		var list []wire.TopicConfig
		for n := range 10_000 {
			list = append(list, wire.TopicConfig{TopicName: fmt.Sprint("topic-", n), ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6,
				Attributes: map[string]string{"+message.type": "NORMAL"}})
			if len(list) == 2000 {
				body := wire.EncodeBody(map[string][]wire.TopicConfig{"topicConfigList": list})
				_, err := r.Call(wire.RequestUpdateAndCreateTopicList, nil, string(body))
				interop.Must(t, err)
				list = nil
			}
		}
		for n := 0; n < 1000 && i == 0; n++ {
			createUserAt(r, fmt.Sprint("user-", n))
		}
	}
	for round := range 5 {
		time.Sleep(time.Second)
		name := fmt.Sprint("new-", round)
		began := time.Now()
		createUserAt(all[round], name)
		responded := time.Since(began)
		for _, r := range all {
			awaitUserAt(r, name)
		}
		t.Logf("a change: the response after %v, seen on all names after %v", responded, time.Since(began))
	}
	for round := range 3 {
		began := time.Now()
		awaitUserAt(k.serve(k.prepare(fmt.Sprint("new", round))), "user-999")
		t.Logf("a new name: in the routes %v after its start", time.Since(began))
	}
}

func createUserAt(r *interop.Replica, name string) {
	_, err := r.Call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: name}, `{"password":"`+catalogPassword+`"}`)
	interop.Must(r.T, err)
}

func awaitUserAt(r *interop.Replica, name string) {
	interop.Await(r.T, name, func() error {
		response, err := r.Call(wire.RequestAuthGetUser, wire.UserRequestHeader{Username: name}, "")
		return interop.Unless(err == nil && len(response.Body) > 0, "%v lacks it: %v", r, err)
	})
}
