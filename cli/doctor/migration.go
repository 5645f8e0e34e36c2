package doctor

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"

	"peregrine/broker/tables/acl"
	"peregrine/internal/config"
)

// checkReplication reports where a master or a slave would do less than with Apache RocketMQ.
func (d *doctor) checkReplication() {
	const check = "replication"
	c := d.cfg
	if c.LocksOutSlaves(d.report.Origins) {
		d.add(check, warn, "the HA port stays closed, because no slave could be verified", config.SlavesRemedy)
	}
	if !c.EnableControllerMode && c.BrokerRole == config.Slave && !d.isSet("slaveReadEnable") {
		d.add(check, warn, "consumers get nothing from this slave while its master is down, unlike in RocketMQ 4",
			"set slaveReadEnable=true")
	}
}

// checkStoreOfRocketMQ4 names the other keys whose meaning has changed, if RocketMQ 4 has written
// the store. The data version of its tables lacks a field that RocketMQ 5 and peregrine write.
func (d *doctor) checkStoreOfRocketMQ4() {
	const check = "RocketMQ 4"
	topics, err := os.ReadFile(filepath.Join(d.cfg.StorePathRootDir, "config", "topics.json"))
	if err != nil || bytes.Contains(topics, []byte(`"stateVersion"`)) {
		return
	}
	if !d.isSet("transactionCheckInterval") {
		d.add(check, warn, "an open transaction is now checked twice as often",
			"set transactionCheckInterval=60000")
	}
	if d.cfg.HAPort() != d.cfg.ListenPort+1 {
		d.add(check, warn, "the HA port moves, because RocketMQ 4 has ignored haListenPort", "remove haListenPort")
	}
}

// checkAccounts reads the files of ACL 1.0, without which the broker does not start.
func (d *doctor) checkAccounts() {
	accounts, err := acl.Open(acl.Options{Config: d.cfg, FS: d.fs, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		d.add("accounts", fail, err.Error(), "correct the file, or set rocketmqHome to the directory that has conf/plain_acl.yml")
		return
	}
	d.hasWhiteList = d.cfg.AclEnable && accounts.HasWhiteList()
}
