package processor

import (
	"math"

	"peregrine/broker/replica/ha"
	"peregrine/internal/buffer"
	"peregrine/internal/message"
	"peregrine/store/snapshot"
	"peregrine/wire"
)

// Replication is the broker's role in its group.
type Replication interface {
	Status() ha.Status
	// IsMaster reports whether the broker serves producers and POP consumers.
	IsMaster() bool
	// RoleChanged makes the broker ask its controller.
	RoleChanged()
	// Drain begins or undoes a drain of this node, unless on is nil, and returns its state.
	Drain(on *bool) (wire.DrainBrokerResponseHeader, *wire.Error)
}

// roleChanged serves NOTIFY_BROKER_ROLE_CHANGED (1008). The request is not signed, so it is only a
// reason to ask the controller.
func (s *service) roleChanged(*Request) wire.Reply {
	s.Replication.RoleChanged()
	return success(nil, nil)
}

// forwardAgain rejects a FORWARD_CONNECTION that has arrived on a forwarded connection. Package
// gateway serves the others.
func forwardAgain(*Request) wire.Reply {
	return failure(wire.ResponseNoPermission, "this connection is forwarded already for one client, "+
		"and cannot be forwarded again for another")
}

// haInfo serves EXCHANGE_BROKER_HA_INFO (906). A slave ignores the master that it may name.
func (s *service) haInfo(*Request) wire.Reply {
	var h wire.ExchangeHAInfoResponseHeader
	if status := s.Replication.Status(); status.Master != nil {
		h.MasterHAAddress = &status.HAAddr
		h.MasterAddress = new(s.Addr())
	}
	return success(h, nil)
}

// haStatus serves GET_BROKER_HA_STATUS (907).
func (s *service) haStatus(*Request) wire.Reply {
	status := s.Replication.Status()
	info := wire.HARuntimeInfo{HAConnectionInfo: []wire.HAConnectionRuntimeInfo{}, Master: status.Master != nil}
	if m := status.Master; m != nil {
		info.MasterCommitLogMaxOffset = int64(s.Store.Wrote())
		info.InSyncSlaveNums = int32(m.InSync - 1)
		for _, slave := range m.Slaves {
			info.HAConnectionInfo = append(info.HAConnectionInfo, wire.HAConnectionRuntimeInfo{Addr: slave.Addr, Diff: slave.LagBytes,
				InSync: slave.InSync, SlaveAckOffset: int64(slave.Acked), TransferFromWhere: int64(slave.Sent),
				TransferredByteInSecond: slave.BytesPerSecond})
			if slave.Slow {
				info.SlowSlaves = append(info.SlowSlaves, slave.ID)
			}
		}
	} else {
		f := status.Slave
		info.HAClientRuntimeInfo = wire.HAClientRuntimeInfo{MasterAddr: f.HAAddr, MaxOffset: int64(s.Store.Wrote()),
			LastReadTimestamp: int64(f.LastRead), LastWriteTimestamp: int64(f.LastWrite), TransferredByteInSecond: f.BytesPerSecond}
		if f.Err != nil {
			info.HAClientRuntimeInfo.Error = f.Err.Error()
		}
	}
	return success(nil, wire.EncodeBody(info))
}

// epochCache serves GET_BROKER_EPOCH_CACHE (1007).
func (s *service) epochCache(*Request) wire.Reply {
	cfg, status := s.Config.Get(), s.Replication.Status()
	if !cfg.EnableControllerMode {
		return failure(wire.ResponseSystemError, "this request only for controllerMode ")
	}
	body := wire.EpochEntryCache{ClusterName: cfg.BrokerClusterName, BrokerName: cfg.BrokerName, BrokerID: status.BrokerID,
		EpochList: []wire.EpochEntry{}, MaxOffset: int64(s.Store.Wrote())}
	if status.Master == nil {
		body.LastStoreTime = int64(s.Store.LastStoreTime())
	}
	for i, e := range status.Epochs {
		if i > 0 {
			body.EpochList[i-1].EndOffset = int64(e.Start)
		}
		body.EpochList = append(body.EpochList, wire.EpochEntry{Epoch: e.Number, StartOffset: int64(e.Start), EndOffset: math.MaxInt64})
	}
	return success(nil, wire.EncodeBody(body))
}

// snapshot serves GET_SNAPSHOT, also on a master that does not serve clients yet: its promotion may
// be waiting for this replica.
func (s *service) snapshot(r *Request, h wire.GetSnapshotRequestHeader) wire.Reply {
	if s.Replication.Status().Master == nil {
		return failure(wire.ResponseSlaveNotAvailable, "this broker is not the master, and only a master has snapshots")
	}
	return s.readSnapshot(r, snapshot.ForReplica, h)
}

func (s *service) backupSnapshot(r *Request, h wire.GetSnapshotRequestHeader) wire.Reply {
	if err := s.Snapshots.CheckBackup(); err != nil {
		return failure(wire.ResponseSystemError, err.Error())
	}
	return s.readSnapshot(r, snapshot.ForBackup, h)
}

func (s *service) readSnapshot(r *Request, p snapshot.Purpose, h wire.GetSnapshotRequestHeader) wire.Reply {
	data, last, err := s.Snapshots.Read(r.Context, r.Conn, p, h)
	if err != nil {
		return failure(wire.ResponseSystemError, err.Error())
	}
	return success(wire.GetSnapshotResponseHeader{Last: last}, data)
}

func (s *service) readLog(r *Request, h wire.ReadLogRequestHeader) wire.Reply {
	if err := s.Snapshots.CheckBackup(); err != nil {
		return failure(wire.ResponseSystemError, err.Error())
	}
	if h.IsSaved {
		s.Snapshots.NoteBackup()
	}
	// A new buffer for each request would keep the garbage collector running, which delays sends.
	size := int(min(max(h.MaxBytes, 0), wire.ReadLogBytesMax))
	r.Lent = buffer.Get(size)
	extent, data, err := s.Snapshots.ReadLog(r.Lent.B, message.PhyOffset(h.Offset), size)
	if err != nil {
		return failure(wire.ResponseSystemError, "reading the commit log failed: "+err.Error())
	}
	return success(extent, data)
}

func (s *service) drain(_ *Request, h wire.DrainBrokerRequestHeader) wire.Reply {
	status, rejection := s.Replication.Drain(h.Drain)
	if rejection != nil {
		return rejection.Reply()
	}
	return wire.Reply{Header: status}
}
