package interop

import (
	"fmt"
	"maps"
	"path/filepath"
	"strings"
	"time"
)

// requestControllerMetadata is CONTROLLER_GET_METADATA_INFO.
const requestControllerMetadata = 1005

// ApacheController is an Apache RocketMQ name server with a controller in it, the only one of its
// group.
type ApacheController struct {
	apache  Apache
	port    int
	process *Process
}

// StartApacheController starts it on free loopback ports and returns once it leads. classPath is
// the result of Toolchain.ServerClassPath, and dir must exist. The caller must call Kill.
func StartApacheController(classPath, dir string, jvm ...string) (c *ApacheController, err error) {
	c = &ApacheController{apache: Apache{Options: ApacheOptions{ClassPath: classPath, Dir: dir, JVM: jvm}}}
	if c.apache.Ports.NameServer, err = FreePort(); err != nil {
		return nil, err
	}
	if c.port, err = FreePort(); err != nil {
		return nil, err
	}
	return c, c.Start()
}

// Addr returns the value for controllerAddr.
func (c *ApacheController) Addr() string       { return Address(c.port) }
func (c *ApacheController) NameServer() string { return c.apache.NameServer() }
func (c *ApacheController) Kill()              { c.process.Kill() }

// Start restarts a killed controller with the same ports and state.
func (c *ApacheController) Start() error {
	dir := c.apache.Options.Dir
	conf, err := c.apache.WriteConf("namesrv.conf", map[string]string{
		"listenPort": fmt.Sprint(c.apache.Ports.NameServer), "enableControllerInNamesrv": "true", "controllerDLegerGroup": "g",
		"controllerDLegerPeers": "n0-" + c.Addr(), "controllerDLegerSelfId": "n0", "controllerStorePath": filepath.Join(dir, "controller"),
		"mappedFileSize": fmt.Sprint(16 << 20), "bindAddress": Loopback,
	})
	if err != nil {
		return err
	}
	jvm := append(ShortLivedJVM("256m"), c.apache.Options.JVM...)
	c.process, err = StartProcess("Apache controller", filepath.Join(dir, "controller.log"),
		c.apache.Java(jvm, "org.apache.rocketmq.namesrv.NamesrvStartup", "-c", conf), nil)
	if err != nil {
		return err
	}
	for deadline := time.Now().Add(ApacheStartMax); time.Now().Before(deadline); {
		if IsControllerLeader(c.Addr()) {
			return nil
		}
		select {
		case <-c.process.Exited():
			deadline = time.Time{}
		case <-time.After(100 * time.Millisecond):
		}
	}
	c.Kill()
	return fmt.Errorf("the Apache controller did not become the leader\n%s", LogTail(c.process.LogFile))
}

// IsControllerLeader reports whether the controller at addr responds and claims to lead.
func IsControllerLeader(addr string) bool {
	r, err := Call(addr, requestControllerMetadata, nil, nil)
	return err == nil && r.ExtFields["isLeader"] == "true"
}

// StartApacheReplica starts an Apache broker without a name server of its own, and does not wait
// for it. options.Settings must hold namesrvAddr. The caller must stop the process.
func StartApacheReplica(options ApacheOptions) (p *Process, addr string, err error) {
	a := &Apache{Options: options}
	if a.Ports, err = NewBrokerPorts(); err != nil {
		return nil, "", err
	}
	settings := ShippedBrokerConf()
	maps.Copy(settings, map[string]string{"brokerIP1": Loopback, "brokerIP2": Loopback, "listenPort": fmt.Sprint(a.Ports.Broker),
		"haListenPort": fmt.Sprint(a.Ports.Broker + 1), "storePathRootDir": a.StoreDir()})
	maps.Copy(settings, options.Settings)
	settings["bindAddress"] = settings["brokerIP1"]
	conf, err := a.WriteConf("broker.conf", settings)
	if err != nil {
		return nil, "", err
	}
	jvm := ShortLivedJVM(options.Heap)
	if options.JVM != nil {
		jvm = append([]string{"-Xms" + options.Heap, "-Xmx" + options.Heap}, options.JVM...)
	}
	cmd := a.Java(append(jvm, TLSProperties(settings)...), "org.apache.rocketmq.broker.BrokerStartup", "-c", conf)
	p, err = StartProcess("Apache broker", filepath.Join(options.Dir, "broker.log"), launchedBy(options.Launcher, cmd), nil)
	return p, a.Addr(), err
}

// TLSProperties returns the tls.* keys as options of a JVM, since Apache RocketMQ does not read
// them from broker.conf.
func TLSProperties(settings map[string]string) (options []string) {
	for key, value := range settings {
		if strings.HasPrefix(key, "tls.") {
			options = append(options, "-D"+key+"="+value)
		}
	}
	return options
}
