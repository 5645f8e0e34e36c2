//go:build integration

package storage

import (
	"syscall"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// The records of a deleted topic have no units, and a recreated topic uses their offsets again.
func TestVerifyAcceptsDeletedTopics(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	p, err := interop.StartPeregrine(interop.PeregrineOptions{Binary: interop.PeregrineBinary(t), Dir: t.TempDir(),
		Settings: map[string]string{"mappedFileSizeCommitLog": crashSegment, "messageIndexEnable": "false"}})
	interop.Must(t, err)
	defer p.Process.Kill()
	c, err := interop.DialRaw(p.Addr())
	interop.Must(t, err)
	defer c.Close()
	for i, topic := range []string{"Again", "Again", "Gone", "Again"} {
		interop.Must(t, interop.CreateTopic(p.Addr(), topic, 1))
		if cmd, err := c.Send(interop.SendHeader(topic, 0, ""), []byte("body")); err != nil || cmd.Code != 0 {
			t.Fatalf("%+v, %v", cmd, err)
		}
		if i == 1 || i == 2 {
			interop.MustCall(t, p.Addr(), wire.RequestDeleteTopicInBroker, map[string]string{"topic": topic}, "")
		}
	}
	interop.Must(t, p.Stop(syscall.SIGTERM))
	if out, err := interop.Command(p.StoreDir(), p.Options.Binary, "dump", "--verify", "--store", p.StoreDir(),
		"messageIndexEnable=false").CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}
