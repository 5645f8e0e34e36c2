package config

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

// ReplicationConfig holds the keys for masters and slaves, from Apache RocketMQ's BrokerConfig and
// MessageStoreConfig.
type ReplicationConfig struct {
	BrokerRole           string `key:"brokerRole" default:"ASYNC_MASTER" values:"ASYNC_MASTER|SYNC_MASTER|SLAVE" guard:"yes" important:"yes" doc:"role in a replicated group without a controller"`
	EnableControllerMode bool   `key:"enableControllerMode" default:"false" guard:"yes" doc:"let a controller elect the master"`
	HaListenPort         int    `key:"haListenPort" default:"0" range:"0..65535" doc:"port for slaves; 0 = listenPort+1"`
	HaAllow              string `key:"peregrine.haAllow" default:"" traits:"network" doc:"addresses, CIDR ranges and hosts that may connect to the HA port; empty = any. Nodes must still prove their identity"`
	HaMasterAddress      string `key:"haMasterAddress" default:"" traits:"network" doc:"host:port of the master's HA port; empty = ask the name servers"`

	TotalReplicas        int   `key:"totalReplicas" default:"1" range:"1.." doc:"replicas of this broker name; unset = as peregrine's controller says, at least the number of controllers"`
	InSyncReplicas       int   `key:"inSyncReplicas" default:"1" range:"1..64" doc:"copies, the master's included, that a send waits for; unset = 2 on a SYNC_MASTER that has had a slave"`
	MinInSyncReplicas    int   `key:"minInSyncReplicas" default:"1" range:"1..64" doc:"controller mode: reject sends with fewer replicas in sync; unset = 2 with peregrine's controller and 3 replicas"`
	AllAckInSyncStateSet bool  `key:"allAckInSyncStateSet" default:"false" guard:"yes" doc:"controller mode: sends wait for the whole SyncStateSet; unset = true, unless inSyncReplicas is set"`
	SlaveTimeout         int64 `key:"slaveTimeout" default:"3000" unit:"ms" range:"1.." reload:"yes" doc:"how long a send waits for replicas before FLUSH_SLAVE_TIMEOUT"`
	SlaveReadEnable      bool  `key:"slaveReadEnable" default:"false" reload:"yes" doc:"serve pulls on a slave; on a master, direct lagging consumers to one"`

	HaSendHeartbeatInterval   int64 `key:"haSendHeartbeatInterval" default:"5000" unit:"ms" range:"1.." doc:"heartbeat interval of an idle HA connection"`
	HaHousekeepingInterval    int64 `key:"haHousekeepingInterval" default:"20000" unit:"ms" range:"1.." doc:"silence after which an HA connection is closed"`
	HaTransferBatchSize       int   `key:"haTransferBatchSize" default:"32768" range:"1..4000000" traits:"tuning" doc:"maximum bytes of the log in one HA packet"`
	HaFlowControlEnable       bool  `key:"haFlowControlEnable" default:"false" traits:"tuning" doc:"apply maxHaTransferByteInSecond"`
	MaxHaTransferByteInSecond int64 `key:"maxHaTransferByteInSecond" default:"104857600" range:"1024.." traits:"tuning" doc:"with haFlowControlEnable, most bytes per second to each slave"`
	HaMaxGapNotInSync         int64 `key:"haMaxGapNotInSync" default:"268435456" range:"0.." doc:"without a controller: bytes of lag from which a slave is reported as out of sync"`
	HaMaxTimeSlaveNotCatchup  int64 `key:"haMaxTimeSlaveNotCatchup" default:"auto" unit:"ms" range:"1.." doc:"lag after which a slave leaves the SyncStateSet; auto = 2/3 of the heartbeat timeout"`
	CheckSyncStateSetPeriod   int64 `key:"checkSyncStateSetPeriod" default:"5000" unit:"ms" range:"1.." doc:"longest interval between checks of the SyncStateSet"`
	SyncFromLastFile          bool  `key:"syncFromLastFile" default:"false" doc:"an empty slave copies only from the master's last log file on"`
	AsyncLearner              bool  `key:"asyncLearner" default:"false" doc:"controller mode: replicate without ever joining the SyncStateSet"`
	TruncateFrom              int64 `key:"peregrine.truncateFrom" default:"-1" range:"-1.." doc:"after 'cluster promote': discard the commit log from this offset, which a warning names; -1 = off"`

	StorePathEpochFile string `key:"storePathEpochFile" default:"" traits:"data" doc:"file of the master epochs; empty = epochFileCheckpoint in storePathRootDir"`

	// copies is nil without a controller. All copies of a Config share it.
	copies *copyDefaults
	// expectsSlave is nil except on a SYNC_MASTER without inSyncReplicas; see ExpectSlave. All
	// copies of a Config share it.
	expectsSlave *atomic.Bool
}

// StartsAsSlave reports whether the log can receive records from another broker. That is so for
// every broker under a controller, until it is elected, and never for a configured master.
func (c *Config) StartsAsSlave() bool { return c.EnableControllerMode || c.BrokerRole == Slave }

// SlaveLagMax returns haMaxTimeSlaveNotCatchup with "auto" resolved. The rest of the heartbeat
// timeout is for noticing the lag and for the controller's consent, so that a silent slave stops
// sends no longer than a silent master does.
func (c *Config) SlaveLagMax() time.Duration {
	_, timeout := c.ControllerHeartbeat()
	return cmp.Or(time.Duration(c.HaMaxTimeSlaveNotCatchup)*time.Millisecond, timeout*2/3)
}

// MasterLease returns for how long a proof that a broker is the master lets it serve. It ends
// before the controller can give that master up.
func (c *Config) MasterLease() time.Duration {
	_, timeout := c.ControllerHeartbeat()
	return timeout * 3 / 4
}

// HAPort returns haListenPort or its default, which for an ephemeral listenPort is 0.
func (c *Config) HAPort() int {
	if c.HaListenPort != 0 || c.ListenPort == 0 {
		return c.HaListenPort
	}
	return c.ListenPort + 1
}

// HAAddr returns the listen address for slaves.
func (c *Config) HAAddr() string { return net.JoinHostPort(c.BindAddress, strconv.Itoa(c.HAPort())) }

// HAAllowList parses peregrine.haAllow.
func (c *Config) HAAllowList() (prefixes []netip.Prefix, hosts []string, err error) {
	return parseHosts(c.HaAllow)
}

func parseHosts(list string) (prefixes []netip.Prefix, hosts []string, err error) {
	for item := range strings.FieldsFuncSeq(list, separatesAddresses) {
		parsed, err := parsePrefixes(item)
		switch {
		case err == nil:
			prefixes = append(prefixes, parsed...)
		case validHost(item):
			hosts = append(hosts, item)
		default:
			return nil, nil, fmt.Errorf("%w, or host names", err)
		}
	}
	return prefixes, hosts, nil
}

// EpochFile returns storePathEpochFile or its default.
func (c *Config) EpochFile() string {
	return cmp.Or(c.StorePathEpochFile, filepath.Join(c.StorePathRootDir, "epochFileCheckpoint"))
}

// isSet reports whether the user has given a key a value.
func (l *loader) isSet(key string) bool {
	_, set := l.settings[key]
	return set
}

func (l *loader) checkReplication(c *Config) {
	l.defaultToTwoCopies(c)
	switch {
	case c.EnableControllerMode:
	case c.BrokerRole == Slave && c.BrokerId <= 0:
		l.failKey("brokerRole", c, "a slave needs a brokerId above 0")
	case c.BrokerRole != Slave && c.BrokerId != 0:
		l.warn(l.setting("brokerId", c), "using 0: a master always has id 0")
		c.BrokerId = 0
	}
	if _, _, err := c.HAAllowList(); err != nil {
		l.failKey("peregrine.haAllow", c, err.Error())
	}
	if _, _, err := net.SplitHostPort(c.HaMasterAddress); c.HaMasterAddress != "" && err != nil {
		l.failKey("haMasterAddress", c, "expected host:port")
	} else if c.HaMasterAddress != "" && c.EnableControllerMode {
		l.warn(l.setting("haMasterAddress", c), "ignored: the controller names the master")
	}
	if l.isSet("totalReplicas") && c.TotalReplicas > 1 && c.InSyncReplicas > c.TotalReplicas {
		l.failKey("inSyncReplicas", c, "more replicas must be in sync than totalReplicas has, so no send would succeed")
	}
	switch {
	case c.EnableControllerMode:
		// If the keys let sends wait for no slave, the broker warns when it is elected master.
	case c.BrokerRole == SyncMaster && !l.isSet("inSyncReplicas"):
		c.expectsSlave = new(atomic.Bool)
	case c.InSyncReplicas > 1 && c.BrokerRole == AsyncMaster:
		l.warn(l.setting("inSyncReplicas", c), "has no effect unless brokerRole is SYNC_MASTER")
	}
	if c.AllAckInSyncStateSet && !c.EnableControllerMode {
		l.warn(l.setting("allAckInSyncStateSet", c), "has no effect without enableControllerMode")
	}
}
