//go:build integration

package interop

import (
	"syscall"
	"testing"

	"peregrine/wire"
)

// The records of a deleted topic have no units, and a recreated topic uses their offsets again.
func TestVerifyAcceptsDeletedTopics(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	p, err := StartPeregrine(PeregrineOptions{Binary: peregrineBinary(t), Dir: t.TempDir(),
		Settings: map[string]string{"mappedFileSizeCommitLog": crashSegment, "messageIndexEnable": "false"}})
	must(t, err)
	defer p.process.kill()
	c, err := DialRaw(p.Addr())
	must(t, err)
	defer c.Close()
	for i, topic := range []string{"Again", "Again", "Gone", "Again"} {
		must(t, createTopic(p.Addr(), topic, 1))
		if cmd, err := c.Send(SendHeader(topic, 0, ""), []byte("body")); err != nil || cmd.Code != 0 {
			t.Fatalf("%+v, %v", cmd, err)
		}
		if i == 1 || i == 2 {
			mustCall(t, p.Addr(), wire.RequestDeleteTopicInBroker, map[string]string{"topic": topic}, "")
		}
	}
	must(t, p.Stop(syscall.SIGTERM))
	if out, err := command(p.StoreDir(), p.options.Binary, "dump", "--verify", "--store", p.StoreDir(),
		"messageIndexEnable=false").CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}
