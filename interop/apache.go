package interop

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"sort"
	"strings"
	"syscall"
	"time"
)

// Startup and shutdown each take a few seconds on an idle machine.
const (
	// ApacheStartMax limits the wait for a process of Apache RocketMQ to become ready.
	ApacheStartMax = 2 * time.Minute
	apacheStopMax  = 2 * time.Minute
)

// ShippedBrokerConf returns the settings of conf/broker.conf in the Apache release.
func ShippedBrokerConf() map[string]string {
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
	// Launcher, if set, is a command such as "env A=b" that replaces itself with the broker's JVM.
	Launcher []string
}

// Apache is an Apache RocketMQ name server and broker.
type Apache struct {
	Options                   ApacheOptions
	Ports                     BrokerPorts
	NameServerProcess, broker *Process
}

// StartApache starts a name server and a broker on free loopback ports and returns once the broker
// has registered. The caller must call Stop. Apache's bindAddress does not cover the port for
// slaves or the proxy's ports, so those ports are open on every interface.
func StartApache(options ApacheOptions) (*Apache, error) {
	ports, err := NewBrokerPorts()
	if err != nil {
		return nil, err
	}
	a := &Apache{Options: options, Ports: ports}
	if err := a.Start(); err != nil {
		return nil, err
	}
	return a, nil
}

func (a *Apache) NameServer() string { return Address(a.Ports.NameServer) }
func (a *Apache) Addr() string       { return Address(a.Ports.Broker) }
func (a *Apache) GRPCAddr() string   { return Address(a.Ports.GRPC) }
func (a *Apache) StoreDir() string   { return filepath.Join(a.Options.Dir, "store") }

// BrokerPID returns the process id of the broker's JVM.
func (a *Apache) BrokerPID() int { return a.broker.Cmd.Process.Pid }

// Logs returns the tails of both consoles and of the broker's log file.
func (a *Apache) Logs() string {
	return strings.Join([]string{LogTail(filepath.Join(a.Options.Dir, "namesrv.log")), LogTail(filepath.Join(a.Options.Dir, "broker.log")),
		LogTail(filepath.Join(a.Options.Dir, "logs", "rocketmqlogs", "broker.log"))}, "\n")
}

func (a *Apache) Start() error {
	settings := ShippedBrokerConf()
	settings["brokerIP1"] = Loopback
	settings["bindAddress"] = Loopback
	settings["namesrvAddr"] = a.NameServer()
	for key, value := range a.Options.Settings {
		settings[key] = value
	}
	settings["listenPort"] = fmt.Sprint(a.Ports.Broker)
	settings["storePathRootDir"] = a.StoreDir()
	brokerConf, err := a.WriteConf("broker.conf", settings)
	if err != nil {
		return err
	}
	line := []string{"org.apache.rocketmq.broker.BrokerStartup", "-c", brokerConf}
	if a.Options.Proxy {
		proxyConf, err := a.WriteProxyConf()
		if err != nil {
			return err
		}
		line = []string{"org.apache.rocketmq.proxy.ProxyStartup", "-pm", "local", "-bc", brokerConf, "-pc", proxyConf, "-n", a.NameServer()}
	}
	if err := a.StartNameServer(); err != nil {
		return err
	}
	cmd := a.Java(append([]string{"-Xms" + a.Options.Heap, "-Xmx" + a.Options.Heap}, a.Options.JVM...), line[0], line[1:]...)
	a.broker, err = StartProcess("Apache broker", filepath.Join(a.Options.Dir, "broker.log"), launchedBy(a.Options.Launcher, cmd), nil)
	if err != nil {
		a.NameServerProcess.Kill()
		return err
	}
	if err := AwaitRegistration(a.NameServer(), ApacheStartMax, a.broker.Exited()); err != nil {
		logs := a.Logs()
		_ = a.Stop(syscall.SIGKILL)
		return fmt.Errorf("starting Apache RocketMQ: %w\n%s", err, logs)
	}
	return nil
}

// WriteProxyConf writes the configuration of Apache's proxy, and returns the path of the file.
func (a *Apache) WriteProxyConf() (string, error) {
	remoting, err := FreePort()
	if err != nil {
		return "", err
	}
	file := filepath.Join(a.Options.Dir, "rmq-proxy.json")
	return file, os.WriteFile(file, fmt.Appendf(nil, `{"rocketMQClusterName":"DefaultCluster","grpcServerPort":%d,"remotingListenPort":%d}`,
		a.Ports.GRPC, remoting), 0o644)
}

// StartNameServer starts Apache's name server without a broker.
func (a *Apache) StartNameServer() error {
	if err := WriteLogbackFiles(a.Options.Dir); err != nil {
		return err
	}
	nameServerConf, err := a.WriteConf("namesrv.conf", map[string]string{"listenPort": fmt.Sprint(a.Ports.NameServer),
		"bindAddress":     Loopback,
		"kvConfigPath":    filepath.Join(a.Options.Dir, "kvConfig.json"),
		"configStorePath": filepath.Join(a.Options.Dir, "namesrv.properties")})
	if err != nil {
		return err
	}
	a.NameServerProcess, err = StartProcess("Apache name server", filepath.Join(a.Options.Dir, "namesrv.log"),
		a.Java(ShortLivedJVM("256m"), "org.apache.rocketmq.namesrv.NamesrvStartup", "-c", nameServerConf), nil)
	return err
}

// WriteLogbackFiles writes the logging settings into home, which is ROCKETMQ_HOME. The programs
// of RocketMQ 4 exit without these files, and their jars lack them. Warnings go to the console.
func WriteLogbackFiles(home string) error {
	const content = `<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%d %p %m%n</pattern></encoder>
  </appender>
  <root level="WARN"><appender-ref ref="console"/></root>
</configuration>
`
	dir := filepath.Join(home, "conf")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for _, program := range []string{"broker", "namesrv"} {
		if err := os.WriteFile(filepath.Join(dir, "logback_"+program+".xml"), []byte(content), 0o644); err != nil {
			return err
		}
	}
	return nil
}

// Stop signals the broker and waits for it to exit, then kills the name server, which is stateless.
func (a *Apache) Stop(signal syscall.Signal) error {
	err := a.broker.Stop(signal, apacheStopMax)
	a.NameServerProcess.Kill()
	return err
}

// Java returns a command that runs an Apache class and keeps all its files under Dir.
func (a *Apache) Java(jvm []string, class string, arguments ...string) *exec.Cmd {
	line := append([]string{
		// The release's start scripts add these for Java 9 and later.
		"--add-opens=java.base/java.nio=ALL-UNNAMED", "--add-opens=java.base/sun.nio.ch=ALL-UNNAMED",
		"--add-opens=java.base/jdk.internal.ref=ALL-UNNAMED",
		"-Duser.home=" + a.Options.Dir, "-Drocketmq.home.dir=" + a.Options.Dir, "-Djava.io.tmpdir=" + a.Options.Dir,
	}, jvm...)
	line = append(line, "-cp", a.Options.ClassPath, class)
	return Command(a.Options.Dir, "java", append(line, arguments...)...)
}

// WriteConf writes settings to a file of properties in Dir, and returns the path of the file.
func (a *Apache) WriteConf(name string, settings map[string]string) (string, error) {
	keys := make([]string, 0, len(settings))
	for key := range settings {
		keys = append(keys, key)
	}
	sort.Strings(keys)
	var text strings.Builder
	for _, key := range keys {
		fmt.Fprintf(&text, "%s=%s\n", key, settings[key])
	}
	file := filepath.Join(a.Options.Dir, name)
	return file, os.WriteFile(file, []byte(text.String()), 0o644)
}

// launchedBy puts launcher, which may be empty, before cmd, which must be a result of Command.
func launchedBy(launcher []string, cmd *exec.Cmd) *exec.Cmd {
	line := slices.Concat(launcher, cmd.Args)
	return Command(cmd.Dir, line[0], line[1:]...)
}

// Command returns a command with dir as its working and home directory.
func Command(dir, program string, arguments ...string) *exec.Cmd {
	cmd := exec.Command(program, arguments...)
	cmd.Dir = dir
	cmd.Env = CleanEnvironment("HOME=" + dir)
	return cmd
}
