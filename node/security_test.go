package node

import (
	"io/fs"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"peregrine/wire"
	"peregrine/wire/client"
)

func TestLeftoverHAPortStaysClosed(t *testing.T) {
	taken, port := listenAnywhere(t) // so that an attempt to open it would end the broker
	defer taken.Close()
	s := startServer(t, "authenticationEnabled=true", "haListenPort="+port)
	s.printed(&s.log, "(the HA port stays closed)")
}

func TestAMasterSaysWhyItsSlavesCannotConnect(t *testing.T) {
	s := startServer(t, "authenticationEnabled=true", "brokerRole=ASYNC_MASTER")
	s.printed(&s.log, "(the HA port stays closed.*peregrine.apachePeers)")
}

func TestStoreIsPrivateWhateverTheUmask(t *testing.T) {
	defer syscall.Umask(syscall.Umask(0))
	root := filepath.Join(t.TempDir(), "store")
	t.Run("serve", func(t *testing.T) {
		s := startServer(t, "storePathRootDir="+root, "enableConsumeQueueExt=true", "mappedFileSizeConsumeQueueExt=65536")
		s.createTopics("T")
		s.createGroup("G")
		s.send("T", 0, "keyed", "KEYS", "k")
		s.send("T", 0, "timer", "TIMER_DELAY_SEC", "3600")
		s.send("T", 0, "delayed", "DELAY", "18")
		s.commit("G", "T", 0, 0)
		s.grpcRoundTrip("c", "G", "T")
		names, err := client.Dial(s.nameServer, wire.EncodingJSON, time.Minute)
		s.check(err)
		defer names.Close()
		s.do(names, client.Request{Code: wire.RequestPutKVConfig, Header: struct {
			Namespace string `wire:"namespace"`
			Key       string `wire:"key"`
			Value     string `wire:"value"`
		}{"n", "k", "v"}})
	})
	var seen strings.Builder
	err := filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
		if seen.WriteString(path + "\n"); err == nil && info.Mode()&0o027 != 0 {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
		return err
	})
	for _, want := range []string{"commitlog/0", "consumequeue/T/0/0", "index/2", "topics.json", "kvConfig.json", "checkpoint", "timer"} {
		if err != nil || !strings.Contains(seen.String(), want) {
			t.Errorf("%s is not in the store: %v\n%s", want, err, &seen)
		}
	}
}
