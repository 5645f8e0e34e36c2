// Package differential sends the same requests to Apache RocketMQ and to peregrine, so that a test
// can compare what the two do with them.
//
// Clients of other makers were written against Apache RocketMQ. Whatever that broker ignores or
// forgives is therefore wrong in some of them, which shows only when such a client meets
// peregrine. So this package takes a valid request of each kind that applications send, and
// generates its variations: each field in turn is left out, emptied, spelled in another case, given
// another type or given a wrong value. For each variation it records the response code, and what
// the broker has then stored or delivers.
//
// remoting.go and grpc.go have the valid requests, and the files named vary*.go generate the
// variations. testdata/apache.txt has the outcomes on Apache RocketMQ. A test in interop/clients
// records and rechecks that file, and a test in broker/tests/protocols compares peregrine with it.
package differential

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"peregrine/internal/sysio"
)

// Broker is the broker under test. It must be new, be named broker-a, and have default settings.
type Broker struct {
	NameServer, Addr, GRPCAddr string
	Network                    sysio.Network // nil for real sockets
}

const (
	// invisibleTime is how long a popped message stays away. Apache's proxy accepts no less.
	invisibleTime = 10 * time.Second
	// laterWait is the time after which all delays and invisible times have certainly ended.
	laterWait = 45 * time.Second
	// responseWait is how long a Remoting request may take before it counts as unanswered.
	responseWait = 6 * time.Second
)

// request is a kind of request that applications send.
type request struct {
	name string
	// only, if not empty, is the beginning of the names of the fields to vary. Another request
	// covers the other fields.
	only string
	// prepare brings the broker into the state that the request needs, and returns a valid request.
	// If the request has an effect, prepare also sets the functions of the trial that observe it.
	prepare func(*trial) sendable
}

// sendable is a request of either protocol.
type sendable interface {
	// variations returns the ways to change this request. At most one of them is applied.
	variations() []variation
	// send returns the response code, and as the effect whatever the response delivers.
	send(*trial) Outcome
}

type variation struct {
	field, change string
	apply         func()
}

// Run sends all variations of all requests to b, and returns their outcomes. It ends with a pause
// of laterWait.
func Run(t testing.TB, b Broker) Outcomes {
	s := newSession(t, b)
	var trials []*trial
	for _, r := range slices.Concat(remotingRequests, grpcRequests) {
		trials = append(trials, s.try(r, notSent, ""), s.try(r, unvaried, ""))
		valid := trials[len(trials)-1]
		if valid.outcome.Code != served {
			t.Fatalf("the valid request %q got %s: %s", r.name, valid.outcome.Code, valid.outcome.Remark)
		}
		for _, v := range valid.variations {
			if strings.HasPrefix(v.field, r.only) {
				trials = append(trials, s.try(r, v.change, v.field))
			}
		}
	}

	time.Sleep(laterWait)
	s.control = s.dial(b.Addr) // a broker may close a connection that has been idle
	outcomes := Outcomes{}
	for _, tr := range trials {
		if tr.later != nil {
			tr.observe("later: ", tr.later)
		}
		tr.outcome.Effect = strings.NewReplacer(tr.token, "#", strings.ToLower(tr.token), "#").Replace(tr.outcome.Effect)
		outcomes[tr.Case] = tr.outcome
	}
	return outcomes
}

// trial is one request in one variation, sent by a client of its own.
type trial struct {
	*session
	Case
	// token is part of all names and ids of the trial, so that trials do not affect each other. It
	// is hexadecimal, like a message id.
	token string
	// now and later describe the state that the request should change: directly after the response,
	// and after laterWait. Either may be nil.
	now, later func() string

	variations []variation
	outcome    Outcome
	remoting   *connection // see client
	grpc       *grpcClient // see sdk
}

// try runs a trial up to the observation that has to wait.
func (s *session) try(r request, change, field string) *trial {
	s.trials++
	tr := &trial{session: s, Case: Case{r.name, field, change}, token: fmt.Sprintf("C%05dC", s.trials)}
	defer tr.disconnect()
	valid := r.prepare(tr)
	switch change {
	case notSent:
		tr.outcome.Code = notSent
	case unvaried:
		tr.variations = valid.variations()
		tr.outcome = valid.send(tr)
	default:
		all := valid.variations()
		all[slices.IndexFunc(all, func(v variation) bool { return v.field == field && v.change == change })].apply()
		tr.outcome = valid.send(tr)
	}
	if tr.now != nil {
		tr.observe("", tr.now)
	}
	return tr
}

// observe adds a description to the effect, unless the broker has refused the request.
func (tr *trial) observe(label string, describe func() string) {
	if tr.outcome.Code == served || tr.outcome.Code == notSent {
		tr.outcome.Effect = strings.TrimSpace(tr.outcome.Effect + " " + label + describe())
	}
}

func (tr *trial) disconnect() {
	if tr.remoting != nil {
		tr.remoting.Close()
	}
	if tr.grpc != nil {
		tr.grpc.close()
	}
}

func (tr *trial) group() string     { return "group" + tr.token }
func (tr *trial) producers() string { return "producers" + tr.token }
func (tr *trial) clientID() string  { return "host@" + tr.token }
func (tr *trial) messageID() string { return "AC1100020001" + tr.token }
