package gateway

import "testing"

// The review that passes the held requests on comes only at the end of the iteration.
func TestRequestDoesNotOvertakeThoseThatAreHeld(t *testing.T) {
	u := &upstream{link: &link{phase: phaseOpen}, held: queue{requests: []request{{}}}}
	if u.canForward() {
		t.Error("it is forwarded")
	}
}

func TestNewLinkWaitsUntilTheMasterHasReadTheOldOne(t *testing.T) {
	c := &conn{loop: &eventLoop{}}
	u := &upstream{conn: c, ending: []*link{{addr: "master:1", phase: phaseEnding}}}
	u.connect("master:1")
	if u.link != nil || c.loop.waiting.Len() != 1 {
		t.Error("it does not wait for the next review")
	}
}
