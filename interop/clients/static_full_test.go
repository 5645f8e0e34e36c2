//go:build full

package clients

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// startTwoMasters returns a name server with two masters, so that logical and physical ids differ.
func startTwoMasters(t *testing.T) (nameServer string, brokers []*interop.Replica) {
	nameServer = interop.StartNameServer(t)
	for _, name := range []string{"broker-a", "broker-b"} {
		brokers = append(brokers, interop.NewReplica(t, false, interop.Conf{"brokerName": name, "namesrvAddr": nameServer}).Start())
	}
	return nameServer, brokers
}

func TestRocketMQStreamsCountsWords(t *testing.T) {
	t.Parallel()
	classPath := interop.Need(t, "streams", func() (string, error) { return interop.Tools.CompileJava("streams") })
	nameServer, brokers := startTwoMasters(t)
	brokers[0].CreateTopic("Words", 1)
	const words = "a b c d e f g h i j k l m n o p"
	send := func() {
		for word := range strings.FieldsSeq(words) {
			_, err := brokers[0].Call(wire.RequestSendMessageV2, interop.SendHeader("Words", 0, ""), word)
			interop.Must(t, err)
		}
	}
	var out testutil.Log
	reached := func(n int) error {
		for word := range strings.FieldsSeq(words) {
			if line := fmt.Sprintf("(key=%s, value=%d)", word, n); out.Count(line) != 1 {
				return fmt.Errorf("%s is printed %d times in %s", line, out.Count(line), &out)
			}
		}
		return nil
	}

	dir := t.TempDir()
	arguments := append(interop.ShortLivedJVM("512m"), "-Duser.home="+dir, "-Djava.io.tmpdir="+dir, "-cp", classPath, "Words", nameServer)
	java := interop.Command(dir, "java", arguments...)
	job, err := interop.StartProcess("streams", filepath.Join(dir, "log"), java, func(line []byte) { out.Write(line) })
	interop.Must(t, err)
	t.Cleanup(func() {
		if job.Kill(); t.Failed() {
			t.Log(interop.LogTail(job.LogFile))
		}
	})

	// The job begins at the end of each queue, so it misses what is sent during its start.
	interop.Await(t, "the first counts", func() error {
		send()
		time.Sleep(time.Second)
		return reached(1)
	})
	const rounds = 20
	for range rounds {
		send()
	}
	interop.Await(t, "the later counts", func() error { return reached(1 + rounds) })
}

func TestStaticTopicsWithApacheAndAProxy(t *testing.T) {
	t.Parallel()
	nameServer, brokers := startTwoMasters(t)
	mqadmin := interop.MqadminExpect(t, nameServer)
	sent := map[int]int{} // by logical queue
	sendToEach := func(queues int) {
		for id := range queues {
			mqadmin(fmt.Sprintf("sendMessage -t Static -b __syslo__global__ -i %d -p body", id), "SEND_OK")
			sent[id]++
			mqadmin("topicStatus -t Static", fmt.Sprintf("__syslo__global__ %d 0 %d", id, sent[id]))
		}
	}
	restart := func(asApache bool) {
		brokers[1].Stop()
		brokers[1].Apache = asApache
		brokers[1].Start()
		mqadmin("topicRoute -t Static", "broker-b")
	}
	mqadmin("clusterList", "broker-a", "broker-b")
	mqadmin("updateStaticTopic -c DefaultCluster -t Static -qn 4", "new mapping data")
	sendToEach(4)
	restart(true)
	mqadmin("updateStaticTopic -c DefaultCluster -t Static -qn 6", "new mapping data")
	sendToEach(6)
	restart(false)
	mqadmin("remappingStaticTopic -b broker-a -t Static") // it is refused
	sendToEach(6)

	out, err := interop.Command(t.TempDir(), interop.PeregrineBinary(t), "consume", "Static", "-g", "reader", "-n", nameServer).Output()
	if n := strings.Count(string(out), "body"); err != nil || n != 16 {
		t.Errorf("peregrine consume has read %d messages: %v", n, err)
	}
	proxy, _ := interop.LaunchProxy(t, nameServer)
	throughProxy := interop.MqadminExpect(t, proxy)
	for id, n := range sent {
		throughProxy(fmt.Sprintf("consumeMessage -t Static -b __syslo__global__ -i %d -o %d -c 1", id, n-1), "BODY: body")
	}
}
