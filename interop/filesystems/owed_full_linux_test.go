//go:build full

package filesystems

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/interop"
)

// All topics share the log, so a consumer that is owed an old message could keep every later file
// and stop all producers. In each case, sends must go on, and the owed messages must be delivered.
func TestConsumersDoNotStopProducers(t *testing.T) {
	interop.PeregrineOnly(t)
	java := []string{"java4", "java5"}
	for _, c := range []struct {
		name     string
		programs []string
		run      func(s *smallDisks, program string)
	}{
		{"failing-listener", java, failForAMinute},
		{"commits-last-offset", java, commitLastOffset},
		{"never-commits", java, neverCommit},
		{"rare-tag", java, restartWithARareTag},
		{"replaced-pod", []string{"go", "grpc-go", "grpc-java"}, replacePod},
	} {
		for _, program := range c.programs {
			t.Run(c.name+"/"+program, func(t *testing.T) {
				interop.Application(t, program) // a build would stall the cases that are running
				t.Parallel()
				s := startSmallDisks(t, 1)
				c.run(s, program)
				s.finish()
			})
		}
	}
}

// overwriteDisk sends more than the size of a disk to the topic "busy", and returns the ids. No
// send of the test or of the application may fail.
func (s *smallDisks) overwriteDisk(a *application) (ids []string) {
	s.T.Helper()
	a.sendsThroughout(func() { ids = s.send("busy", "common", messagesPerDisk*3/2, largeBodyBytes) })
	return ids
}

// The consumer commits the offset of its last message instead of the next offset. So it is always
// owed one message in each queue of its quiet topic, and gets those messages after its restart.
func commitLastOffset(s *smallDisks, program string) {
	const group = "connector_last_simple"
	s.send("quiet", "", queuesPerTopic, 0)
	last := s.send("quiet", "", queuesPerTopic, 0)
	a := s.startApplication(program, group, "quiet")
	a.awaitDeliveries(last)
	s.awaitLag(group, len(last))

	s.overwriteDisk(a)
	a.Process.Kill()
	s.startApplication(program, group, "quiet").awaitDeliveries(last)
}

// The consumer reads everything, but its client keeps committing the offsets at which it began. The
// broker cannot tell it from a consumer that is stuck on the messages at those offsets, so a
// restarted consumer must get those messages.
func neverCommit(s *smallDisks, program string) {
	const group = "job_simple"
	first := s.send("busy", "", queuesPerTopic, 0)
	a := s.startApplication(program, group, "busy")
	a.awaitDeliveries(first)
	s.awaitLag(group, len(first))

	a.awaitDeliveries(s.overwriteDisk(a))
	a.Process.Kill()
	s.startApplication(program, group, "busy").awaitDeliveries(first)
}

// A lite pull consumer commits only when it gets a message, so its offsets stay behind all messages
// with other tags. A restarted broker must still know that the group does not want those messages.
func restartWithARareTag(s *smallDisks, program string) {
	first := s.send("busy", "rare", 1, 0)
	a := s.startApplication(program, "audit_rare_simple", "busy")
	a.awaitDeliveries(first)
	s.overwriteDisk(a)

	s.master.Stop()
	s.master.Start()
	s.overwriteDisk(a)
	a.awaitDeliveries(s.send("busy", "rare", queuesPerTopic, 0))
}

// Each pod has a group of its own. The group of a replaced pod has a few unread messages, which the
// pod gets if it comes back.
func replacePod(s *smallDisks, program string) {
	s.leaveGroup(program, "old-pod", "quiet")
	unread := s.send("quiet", "", queuesPerTopic, 0)

	s.overwriteDisk(s.startApplication(program, "new-pod", "quiet"))
	s.startApplication(program, "old-pod", "quiet").awaitDeliveries(unread)
}

// The retries of a failing listener fill the disk, and each delivery of a retry needs more space.
// Once the listener works again, the disk must drain with no operator.
func failForAMinute(s *smallDisks, program string) {
	t := s.T
	// These are the first of the default levels. The client counts each rejected retry as an
	// attempt, so with all levels a message could be due many minutes after the failure has ended.
	s.master.Stop()
	s.master.Start(interop.Conf{"messageDelayLevel": "1s 5s 10s 30s 1m"})
	first := s.send("busy", "", queuesPerTopic, 0)
	a := s.startApplication(program, "billing", "busy")
	a.awaitDeliveries(first)
	failing := filepath.Join(a.Dir, "failing")
	interop.Must(t, os.WriteFile(failing, nil, 0o600))

	rejected := 0
	for began := time.Now(); time.Since(began) < time.Minute || rejected == 0; {
		if err := s.trySend("busy", "", largeBodyBytes); err != nil {
			if !strings.Contains(err.Error(), "disk full") {
				t.Fatalf("a send has failed with %v, want \"disk full\"", err)
			}
			rejected++
		}
		if rejected == 0 && len(s.acknowledged["busy"]) > 2*messagesPerDisk {
			t.Fatal("the broker has taken twice its disk, although every message is owed")
		}
	}
	t.Logf("%d sends were acknowledged and %d rejected while the listener failed", len(s.acknowledged["busy"]), rejected)

	interop.Must(t, os.Remove(failing))
	a.awaitDeliveries(s.acknowledged["busy"])
	s.awaitLag(a.group, 0)
	a.awaitDeliveries(s.overwriteDisk(a))
}

// A twentieth of the messages is for a group that is away, so half of each disk is owed at the end.
// On three nodes the group then reads from a former slave, which has moved the messages by itself.
func TestBrokerTakesTenTimesItsDisk(t *testing.T) {
	interop.PeregrineOnly(t)
	for name, nodes := range map[string]int{"alone": 1, "three-nodes": 3} {
		t.Run(name, func(t *testing.T) {
			s := startSmallDisks(t, nodes)
			s.leaveGroup("java5", "away", "quiet")
			s.sendInterval = 5 * time.Millisecond // 20 MB/s

			var owed []string
			s.startApplication("java5", "present", "sends").sendsThroughout(func() {
				for sent := 0; sent <= 10*messagesPerDisk; sent += 20 {
					owed = append(owed, s.send("quiet", "", 1, largeBodyBytes)...)
					s.send("busy", "", 19, largeBodyBytes)
				}
			})

			killed := s.master
			if nodes > 1 {
				s.failOver()
			} else {
				killed.Kill()
				killed.Start()
			}
			s.startApplication("java5", "away", "quiet").awaitDeliveries(owed)
			if nodes > 1 {
				killed.Start()
			}
			s.finish()
		})
	}
}

// A forgotten group holds the log, and another program fills all three disks. The commands that
// give the backlog up are records in the log, so the full slaves must still copy those records. The
// former master must then rejoin with no operator.
func TestFullClusterGivesUpABacklog(t *testing.T) {
	interop.PeregrineOnly(t)
	for name, command := range map[string]string{
		"delete": "group delete forgotten --yes",
		"seek":   "group seek forgotten busy --to end --yes",
	} {
		t.Run(name, func(t *testing.T) {
			s := startSmallDisks(t, 3)
			s.leaveGroup("go", "forgotten", "busy")
			s.send("busy", "", messagesPerDisk*6/10, largeBodyBytes)

			// If all disks filled at once, chance would decide whether the master hands over.
			former := s.master
			s.volumes[former].fillTo(99)
			former.AwaitLogged("no longer the master")
			for _, r := range s.Others(former) {
				s.volumes[r].fillTo(99)
			}
			for _, r := range s.Others(former) {
				r.AwaitLogged("telling the controller that the disk is full")
			}
			time.Sleep(5 * time.Second) // for a further handover

			s.commandLine().OK(command)
			interop.Await(t, "an acknowledged send", func() error {
				s.master = s.AwaitInSync()
				return s.trySend("quiet", "", 0)
			})
			s.finish()
		})
	}
}

// Other files take a part of the slaves' disks, so the slaves must delete log files that their
// master still has. They must keep the dead letters in those files.
func TestFullerSlavesKeepDeadLetters(t *testing.T) {
	interop.PeregrineOnly(t)
	const group = "billing_rejecting"
	s := startSmallDisks(t, 3)
	for _, slave := range s.Others(s.master) {
		s.volumes[slave].fillTo(15)
	}
	letters := s.send("quiet", "", 10, 0)
	awaitLetters := func() {
		t.Helper()
		interop.Await(t, "the dead letters", func() error {
			bodies, err := s.master.Bodies("%DLQ%" + group)
			for _, id := range letters {
				if bodies[id] == 0 {
					return fmt.Errorf("%v lacks %s, and has %v: %v", s.master, id, bodies, err)
				}
			}
			return err
		})
	}
	a := s.startApplication("java5", group, "quiet")
	awaitLetters()
	s.awaitLag(group, 0)

	a.sendsThroughout(func() {
		for s.volumes[s.master].usedPercent() < 80 {
			s.send("busy", "", 1, largeBodyBytes)
		}
	})
	killed := s.failOver()
	if interop.FileExists(filepath.Join(s.master.Store(), "commitlog", "00000000000000000000")) {
		t.Fatalf("%v still has the log file with the dead letters, so the test shows nothing", s.master)
	}
	awaitLetters()
	killed.Start()
	s.finish()
}
