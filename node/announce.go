package node

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"os"
	"path/filepath"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/syncprobe"
	"peregrine/internal/sysio"
	"peregrine/store/format"
)

// The start times at most probeSyncs syncs, and begins none after probeTimeMax.
const (
	probeSyncs   = 5
	probeTimeMax = 50 * time.Millisecond
)

// probeSync returns the median time of a sync on the disk of the log. It returns 0 if no send will
// wait for a sync, or if the probe fails, as on a full disk, on which the broker must still start.
// Call it before the store opens, because the store's first writes would slow the probe down.
func (n *Node) probeSync() time.Duration {
	if !n.cfg.SyncFlushed() {
		return 0
	}
	// If a crash leaves a file of this name in the directory of the log, the store removes it.
	path := filepath.Join(syncprobe.ExistingDir(n.machine.FS, n.cfg.CommitLogDir()), format.ProbeName)
	times, err := syncprobe.Measure(n.machine.FS, path, probeSyncs, probeTimeMax)
	if err != nil {
		n.logger.Info("sync latency not measured", "err", err)
		return 0
	}
	return times[len(times)/2]
}

// started runs once, when the broker first listens, and not when a change of role replaces it. It
// reports the start and publishes the node's addresses. web is the address of the HTTP port, or "".
func (n *Node) started(web string, took time.Duration) {
	n.announceGRPC()
	if n.options.Stdout != nil {
		n.announce(n.options.Stdout, web, took)
	}
	n.addresses.Broker = n.addr
	n.addresses.NameServer = n.broker.NamesrvAddr()
	_, n.addresses.GRPC = n.broker.GRPCAddr()
	if web != "" {
		n.addresses.ConsoleURL = n.consoleURL(web)
	}
	close(n.listening)
}

// announce logs the startup summary and prints the ready line.
func (n *Node) announce(stdout io.Writer, web string, took time.Duration) {
	advertised := n.cfg.Advertised
	console := ""
	if web != "" {
		console = "; console at " + n.consoleURL(web)
	}
	nameserver := "no name server"
	if addr := n.broker.NamesrvAddr(); addr != "" {
		nameserver = "name server listens on " + addr
	}
	n.logger.Info("started", "version", n.options.Version, "machine", sysio.Fingerprint(""), "flush", n.cfg.FlushDiskType,
		"store", n.cfg.StorePathRootDir,
		"advertised", n.addr, "why", advertised.Reason)
	reach := ""
	switch ip, _ := netip.ParseAddr(n.cfg.BindAddress); {
	case ip.IsLoopback() && !n.cfg.Dev:
		reach = "; only this machine can connect, and --bind 0.0.0.0 or bindAddress=0.0.0.0 changes that"
	case !ip.IsLoopback() && !n.cfg.Authenticates():
		n.logger.Warn("listening without authentication", "bind", n.cfg.BindAddress,
			"hint", "every machine on a private network can administer this broker; set authenticationEnabled, or --bind 127.0.0.1")
	}
	if advertised.Warning != "" && !n.cfg.Dev && reach == "" {
		n.logger.Warn("check the advertised address", "hint", advertised.Warning)
	}
	_, grpc := n.broker.GRPCAddr()
	n.logger.Info("loss window", "what", n.lossWindow())
	if n.syncTime > syncprobe.Slow {
		n.logger.Warn("the disk syncs slowly", "hint", syncprobe.Describe(n.syncTime))
	} else if n.syncTime > 0 {
		n.logger.Info("sync latency", "what", syncprobe.Describe(n.syncTime))
	}
	fmt.Fprintf(stdout, "ready: clients will be told broker %s (%s of %s), %s, %s, %s, started in %s%s%s\n",
		n.addr, n.cfg.BrokerName, n.cfg.BrokerClusterName, nameserver, describeListener("gRPC", grpc), describeListener("http", web),
		took.Round(time.Millisecond), reach, console)
	n.printBootLines(stdout)
}

// describeListener returns a part of the ready line. addr is empty for a listener that is off.
func describeListener(protocol, addr string) string {
	if addr == "" {
		return "no " + protocol
	}
	return protocol + " on " + addr
}

// lossWindow describes what a power cut can lose. See docs/reference/durability.md.
func (n *Node) lossWindow() string {
	if n.cfg.SyncFlushed() {
		return "SYNC_FLUSH: acknowledged messages survive kill -9 and power cuts"
	}
	return "ASYNC_FLUSH: acknowledged messages survive kill -9; a power cut can lose the last " + n.cfg.LossWindow().String() +
		", or more while the disk is too slow"
}

// printBootLine prints a line of Apache's startup classes, for which scripts and Testcontainers
// wait, if the process stands in for Apache's. Health checks look for it in the named log file.
func (n *Node) printBootLine(stdout io.Writer, logName, line string) {
	if os.Getenv(config.LayoutEnv) == "" {
		return
	}
	// A read-only container is common, and no reason for a warning.
	if err := appendToApacheLog(logName, line); err != nil {
		n.logger.Info("startup line not written to its file", "err", err)
	}
	fmt.Fprintln(stdout, line)
}

func appendToApacheLog(name, line string) error {
	dir := filepath.Join(apacheHome(), "logs", "rocketmqlogs")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	file, err := os.OpenFile(filepath.Join(dir, name), os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o644)
	if err != nil {
		return err
	}
	_, err = fmt.Fprintln(file, time.Now().Format(time.DateTime), "INFO main -", line)
	return errors.Join(err, file.Close())
}

// apacheHome returns the user.home that Apache's JVM would have.
func apacheHome() string {
	if config.MovesHome(os.Getenv) {
		return config.Getenv("HOME")
	}
	return cmp.Or(os.Getenv("HOME"), config.Getenv("HOME"))
}

func bootLine(server string) string { return "The " + server + " boot success. serializeType=JSON" }

func proxyBootLine() string {
	return time.Now().Format("Mon Jan 02 15:04:05 MST 2006") + " rocketmq-proxy startup successfully"
}

// printBootLines prints a line for each of Apache's servers that the process replaces.
func (n *Node) printBootLines(stdout io.Writer) {
	if addr := n.broker.NamesrvAddr(); addr != "" {
		n.printBootLine(stdout, "namesrv.log", bootLine("Name Server")+", address "+addr)
	}
	line := bootLine("broker[" + n.cfg.BrokerName + ", " + n.addr + "]")
	if n.cfg.NamesrvAddr != "" {
		line += " and name server is " + n.cfg.NamesrvAddr
	}
	n.printBootLine(stdout, "broker.log", line)
	if bound, _ := n.broker.GRPCAddr(); bound.IsValid() {
		// Apache's quick start looks for the broker's line in proxy.log, so write it there too.
		n.printBootLine(io.Discard, "proxy.log", line)
		n.printBootLine(stdout, "proxy.log", proxyBootLine())
	}
}
