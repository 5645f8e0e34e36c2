package interop

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sort"
	"strings"
	"syscall"
	"time"
)

// Startup and shutdown each take a few seconds on an idle machine.
const (
	apacheStartMax = 2 * time.Minute
	apacheStopMax  = 2 * time.Minute
)

// shippedBrokerConf returns the settings of conf/broker.conf in the Apache release.
func shippedBrokerConf() map[string]string {
	return map[string]string{
		"brokerClusterName": "DefaultCluster",
		"brokerName":        "broker-a",
		"brokerId":          "0",
		"deleteWhen":        "04",
		"fileReservedTime":  "48",
		"brokerRole":        "ASYNC_MASTER",
		"flushDiskType":     "ASYNC_FLUSH",
	}
}

// ApacheOptions configures StartApache.
type ApacheOptions struct {
	// ClassPath is the result of Toolchain.ServerClassPath.
	ClassPath string
	// Dir holds store, logs and configuration; it must exist.
	Dir string
	// Heap is the value of both -Xms and -Xmx of the broker, such as "512m" or "4g".
	Heap string
	// JVM lists additional options for the broker's JVM.
	JVM []string
	// Settings are added to the shipped broker.conf or replace its values.
	Settings map[string]string
	// Proxy runs the broker inside the proxy, in local mode. It needs Toolchain.ProxyClassPath.
	Proxy bool
}

// Apache is an Apache RocketMQ name server and broker.
type Apache struct {
	options            ApacheOptions
	ports              brokerPorts
	nameServer, broker *Process
}

// StartApache starts a name server and a broker on free loopback ports and returns once the broker
// has registered. The caller must call Stop.
func StartApache(options ApacheOptions) (*Apache, error) {
	ports, err := newBrokerPorts()
	if err != nil {
		return nil, err
	}
	a := &Apache{options: options, ports: ports}
	if err := a.Start(); err != nil {
		return nil, err
	}
	return a, nil
}

func (a *Apache) NameServer() string { return address(a.ports.nameServer) }
func (a *Apache) Addr() string       { return address(a.ports.broker) }
func (a *Apache) GRPCAddr() string   { return address(a.ports.grpc) }
func (a *Apache) StoreDir() string   { return filepath.Join(a.options.Dir, "store") }

// BrokerPID returns the process id of the broker's JVM.
func (a *Apache) BrokerPID() int { return a.broker.cmd.Process.Pid }

// Logs returns the tails of both consoles and of the broker's log file.
func (a *Apache) Logs() string {
	return strings.Join([]string{LogTail(filepath.Join(a.options.Dir, "namesrv.log")), LogTail(filepath.Join(a.options.Dir, "broker.log")),
		LogTail(filepath.Join(a.options.Dir, "logs", "rocketmqlogs", "broker.log"))}, "\n")
}

func (a *Apache) Start() error {
	settings := shippedBrokerConf()
	settings["brokerIP1"] = loopback
	settings["namesrvAddr"] = a.NameServer()
	for key, value := range a.options.Settings {
		settings[key] = value
	}
	settings["listenPort"] = fmt.Sprint(a.ports.broker)
	settings["storePathRootDir"] = a.StoreDir()
	brokerConf, err := a.writeConf("broker.conf", settings)
	if err != nil {
		return err
	}
	line := []string{"org.apache.rocketmq.broker.BrokerStartup", "-c", brokerConf}
	if a.options.Proxy {
		proxyConf, err := a.writeProxyConf()
		if err != nil {
			return err
		}
		line = []string{"org.apache.rocketmq.proxy.ProxyStartup", "-pm", "local", "-bc", brokerConf, "-pc", proxyConf, "-n", a.NameServer()}
	}
	if err := a.startNameServer(); err != nil {
		return err
	}
	a.broker, err = StartProcess("Apache broker", filepath.Join(a.options.Dir, "broker.log"),
		a.java(append([]string{"-Xms" + a.options.Heap, "-Xmx" + a.options.Heap}, a.options.JVM...), line[0], line[1:]...), nil)
	if err != nil {
		a.nameServer.kill()
		return err
	}
	if err := awaitRegistration(a.NameServer(), apacheStartMax, a.broker.Exited()); err != nil {
		logs := a.Logs()
		_ = a.Stop(syscall.SIGKILL)
		return fmt.Errorf("starting Apache RocketMQ: %w\n%s", err, logs)
	}
	return nil
}

func (a *Apache) writeProxyConf() (string, error) {
	remoting, err := FreePort()
	if err != nil {
		return "", err
	}
	file := filepath.Join(a.options.Dir, "rmq-proxy.json")
	return file, os.WriteFile(file, fmt.Appendf(nil, `{"rocketMQClusterName":"DefaultCluster","grpcServerPort":%d,"remotingListenPort":%d}`,
		a.ports.grpc, remoting), 0o644)
}

func (a *Apache) startNameServer() error {
	nameServerConf, err := a.writeConf("namesrv.conf", map[string]string{"listenPort": fmt.Sprint(a.ports.nameServer),
		"kvConfigPath":    filepath.Join(a.options.Dir, "kvConfig.json"),
		"configStorePath": filepath.Join(a.options.Dir, "namesrv.properties")})
	if err != nil {
		return err
	}
	a.nameServer, err = StartProcess("Apache name server", filepath.Join(a.options.Dir, "namesrv.log"),
		a.java(shortLivedJVM("256m"), "org.apache.rocketmq.namesrv.NamesrvStartup", "-c", nameServerConf), nil)
	return err
}

// Stop signals the broker and waits for it to exit, then kills the name server, which is stateless.
func (a *Apache) Stop(signal syscall.Signal) error {
	err := a.broker.Stop(signal, apacheStopMax)
	a.nameServer.kill()
	return err
}

// java returns a command that runs an Apache class and keeps all its files under Dir.
func (a *Apache) java(jvm []string, class string, arguments ...string) *exec.Cmd {
	line := append([]string{
		// The release's start scripts add these for Java 9 and later.
		"--add-opens=java.base/java.nio=ALL-UNNAMED", "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
		"--add-exports=java.base/jdk.internal.ref=ALL-UNNAMED",
		"-Duser.home=" + a.options.Dir, "-Drocketmq.home.dir=" + a.options.Dir, "-Djava.io.tmpdir=" + a.options.Dir,
	}, jvm...)
	line = append(line, "-cp", a.options.ClassPath, class)
	return command(a.options.Dir, "java", append(line, arguments...)...)
}

func (a *Apache) writeConf(name string, settings map[string]string) (string, error) {
	keys := make([]string, 0, len(settings))
	for key := range settings {
		keys = append(keys, key)
	}
	sort.Strings(keys)
	var text strings.Builder
	for _, key := range keys {
		fmt.Fprintf(&text, "%s=%s\n", key, settings[key])
	}
	file := filepath.Join(a.options.Dir, name)
	return file, os.WriteFile(file, []byte(text.String()), 0o644)
}

// command returns a command with dir as its working and home directory.
func command(dir, program string, arguments ...string) *exec.Cmd {
	cmd := exec.Command(program, arguments...)
	cmd.Dir = dir
	cmd.Env = cleanEnvironment("HOME=" + dir)
	return cmd
}
