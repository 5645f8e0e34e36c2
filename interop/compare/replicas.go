package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"peregrine/interop"
	"peregrine/wire"
	"peregrine/wire/client"
)

const replicaCount = 3

// replica is a broker of the setup replicated, or the relay. It implements interop.Broker.
type replica struct {
	process                     *interop.Process
	dir, addr, nameServer, http string
}

func (r *replica) NameServer() string               { return r.nameServer }
func (r *replica) Addr() string                     { return r.addr }
func (r *replica) StoreDir() string                 { return filepath.Join(r.dir, "store") }
func (r *replica) Logs() string                     { return interop.LogTail(r.process.LogFile) }
func (r *replica) Stop(signal syscall.Signal) error { return r.process.Stop(signal, drainMax) }
func (r *replica) Start() error                     { return errors.ErrUnsupported }

// replicaSettings make a send wait for all three replicas, which is peregrine's default.
func (s *side) replicaSettings(nameServers string) map[string]string {
	settings := map[string]string{"brokerName": brokerName, "enableControllerMode": "true", "allAckInSyncStateSet": "true",
		"brokerIP2": interop.Loopback, "namesrvAddr": nameServers}
	maps.Copy(settings, s.allSettings())
	if s.setup.isSecured() {
		maps.Copy(settings, s.securedNodeSettings())
	}
	return settings
}

// startReplica starts replica number i in r.dir, and sets the other fields of r.
type startReplica func(i int, r *replica) error

// startReplicas starts the replicas, and waits until they are in sync. The master becomes the
// side's broker, so only its CPU time counts.
func (s *side) startReplicas(ctx context.Context, o *options) error {
	prepare := s.preparePeregrineReplicas
	if s.isApache() {
		prepare = s.prepareApacheReplicas
	}
	start, err := prepare(o)
	if err != nil {
		return err
	}
	var replicas []*replica
	for i := range replicaCount {
		r := &replica{dir: filepath.Join(s.dir, fmt.Sprint("n", i))}
		if err := os.Mkdir(r.dir, 0o755); err != nil {
			return err
		}
		if err := start(i, r); err != nil {
			return err
		}
		s.later(func() error { return r.Stop(syscall.SIGKILL) })
		replicas = append(replicas, r)
	}
	return await(ctx, "the start of the replicas", 2*interop.ApacheStartMax, func() (bool, error) {
		for _, r := range replicas {
			if err := checkRunning(r.process); err != nil {
				return false, err
			}
			if s.hasAllSlaves(ctx, r.addr) {
				s.Broker = r
				s.pid = r.process.Pid()
				s.http = r.http
				return true, nil
			}
		}
		return false, nil
	})
}

// startReplicasOnVolume puts the directories of all replicas on the side's volume.
func (s *side) startReplicasOnVolume(ctx context.Context, o *options) error {
	defer func(was string) { s.dir = was }(s.dir)
	s.dir = s.storeDir()
	return s.startReplicas(ctx, o)
}

// hasAllSlaves reports whether a broker is the master, and both its slaves are in sync.
func (s *side) hasAllSlaves(ctx context.Context, addr string) bool {
	var security client.Security
	if s.setup.isSecured() {
		security = securityOf(adminUser)
	}
	conn, err := security.Dial(ctx, addr, wire.EncodingJSON)
	if err != nil {
		return false
	}
	defer conn.Close()
	response, err := conn.Do(client.Request{Code: wire.RequestGetBrokerHAStatus}, drainMax)
	var info wire.HARuntimeInfo
	if err != nil || wire.DecodeBody(response.Body, &info) != nil {
		return false
	}
	return info.Master && info.InSyncSlaveNums == replicaCount-1
}

// prepareApacheReplicas starts one name server with a controller.
func (s *side) prepareApacheReplicas(o *options) (startReplica, error) {
	apache, err := s.apacheOptions(o.heap)
	if err != nil {
		return nil, err
	}
	controller, err := interop.StartApacheController(apache.ClassPath, s.dir)
	if err != nil {
		return nil, err
	}
	s.later(func() error {
		controller.Kill()
		return nil
	})
	apache.Settings = s.replicaSettings(controller.NameServer())
	apache.Settings["controllerAddr"] = controller.Addr()
	return func(_ int, r *replica) (err error) {
		apache.Dir = r.dir
		r.nameServer = controller.NameServer()
		r.process, r.addr, err = interop.StartApacheReplica(apache)
		return err
	}, nil
}

// preparePeregrineReplicas reserves the ports. As in deploy/cluster, each node is also a name
// server and a controller.
func (s *side) preparePeregrineReplicas(*options) (startReplica, error) {
	binary, err := filepath.Abs(s.binary)
	if err != nil {
		return nil, err
	}
	if err := os.WriteFile(s.clusterSecretFile(), []byte(rand.Text()+rand.Text()), 0o600); err != nil {
		return nil, err
	}
	var nodes []*interop.Peregrine
	var nameServers, peers []string
	for i := range replicaCount {
		ports, portsErr := interop.NewBrokerPorts()
		controller, err := interop.FreePort()
		if err := errors.Join(portsErr, err); err != nil {
			return nil, err
		}
		nodes = append(nodes, &interop.Peregrine{Ports: ports})
		nameServers = append(nameServers, nodes[i].NameServer())
		peers = append(peers, fmt.Sprintf("n%d-%s", i, interop.Address(controller)))
	}
	return func(i int, r *replica) error {
		settings := s.replicaSettings(strings.Join(nameServers, ";"))
		settings["enableControllerInNamesrv"] = "true"
		settings["controllerDLegerGroup"] = "cluster"
		settings["controllerDLegerPeers"] = strings.Join(peers, ";")
		settings["controllerDLegerSelfId"] = fmt.Sprint("n", i)
		node := nodes[i]
		node.Options = interop.PeregrineOptions{Binary: binary, Dir: r.dir, Settings: settings}
		err := node.Start()
		*r = replica{process: node.Process, dir: r.dir, addr: node.Addr(), nameServer: node.NameServer(), http: node.HTTPAddr()}
		return err
	}, nil
}
