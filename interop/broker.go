package interop

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// Broker is a broker and its name server, either peregrine or Apache RocketMQ.
type Broker interface {
	// NameServer and Addr return the advertised HOST:PORT, which is stable across restarts.
	NameServer() string
	Addr() string
	// StoreDir is storePathRootDir.
	StoreDir() string
	// Stop signals the broker and waits until it and its name server have exited.
	Stop(signal syscall.Signal) error
	// Start restarts a stopped broker on the same ports and directory and waits until it is ready.
	Start() error
	// Logs returns the tail of the broker's output, for failure messages.
	Logs() string
}

const (
	peregrineFetchMax = 20 * time.Second
	// PeregrineStopMax limits the wait for peregrine to exit after a signal.
	PeregrineStopMax  = 30 * time.Second
	peregrineStartMax = 20 * time.Second // only guards against a hang
)

// PeregrineOptions configures StartPeregrine.
type PeregrineOptions struct {
	Binary string
	// Dir holds the store and the log file. It must exist.
	Dir string
	// Settings are broker.conf keys, passed as key=value arguments. bindAddress and brokerIP1
	// default to 127.0.0.1.
	Settings map[string]string
	// Launcher, if set, is a command such as "env A=b" that replaces itself with the broker.
	Launcher []string
}

// Peregrine is a peregrine child process.
type Peregrine struct {
	Options PeregrineOptions
	Ports   BrokerPorts
	Process *Process
	// ReadyLine is the ready line of the latest start, and ReadyAfter the time until it was
	// printed.
	ReadyLine  string
	ReadyAfter time.Duration
}

// HTTPAddr returns the HOST:PORT of the HTTP server, taken from the ready line.
func (p *Peregrine) HTTPAddr() string {
	_, addr, _ := strings.Cut(p.ReadyLine, "http on ")
	addr, _, _ = strings.Cut(addr, ",")
	return addr
}

// Fetch returns the body of a GET request for path on HTTPAddr.
func (p *Peregrine) Fetch(path string) (string, error) {
	// An idle keep-alive connection would show up in the broker's goroutine count.
	client := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: peregrineFetchMax}
	response, err := client.Get("http://" + p.HTTPAddr() + path)
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s: %s", path, response.Status)
	}
	body, err := io.ReadAll(response.Body)
	return string(body), err
}

// StartPeregrine starts a broker on free loopback ports and waits until it is ready.
func StartPeregrine(options PeregrineOptions) (*Peregrine, error) {
	ports, err := NewBrokerPorts()
	if err != nil {
		return nil, err
	}
	p := &Peregrine{Options: options, Ports: ports}
	if err := p.Start(); err != nil {
		return nil, err
	}
	return p, nil
}

func (p *Peregrine) NameServer() string { return Address(p.Ports.NameServer) }
func (p *Peregrine) Addr() string {
	return net.JoinHostPort(cmp.Or(p.Options.Settings["bindAddress"], Loopback), strconv.Itoa(p.Ports.Broker))
}
func (p *Peregrine) GRPCAddr() string { return Address(p.Ports.GRPC) }
func (p *Peregrine) StoreDir() string { return filepath.Join(p.Options.Dir, "store") }
func (p *Peregrine) logFile() string  { return filepath.Join(p.Options.Dir, "peregrine.log") }
func (p *Peregrine) Logs() string     { return LogTail(p.logFile()) }

// Command returns the command that Start runs, for a caller that does not wait for the ready line.
func (p *Peregrine) Command() *exec.Cmd {
	settings := map[string]string{"listenPort": fmt.Sprint(p.Ports.Broker), "bindAddress": Loopback, "brokerIP1": Loopback,
		"peregrine.namesrvListen": p.NameServer(), "peregrine.grpcListen": p.GRPCAddr()}
	maps.Copy(settings, p.Options.Settings)
	arguments := []string{"serve", "--store", p.StoreDir(), "--http", Loopback + ":0"}
	for key, value := range settings {
		arguments = append(arguments, key+"="+value)
	}
	return launchedBy(p.Options.Launcher, Command(p.Options.Dir, p.Options.Binary, arguments...))
}

func (p *Peregrine) Start() error {
	cmd := p.Command()
	log, err := os.OpenFile(p.logFile(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	fmt.Fprintf(log, "# %s %s\n", filepath.Base(cmd.Path), strings.Join(cmd.Args[1:], " "))
	ready := make(chan string, 1)
	start := time.Now()
	p.Process, err = StartProcess("peregrine", p.logFile(), cmd, func(line []byte) {
		fmt.Fprintf(log, "%s\n", line)
		if strings.HasPrefix(string(line), "ready") {
			select {
			case ready <- string(line):
			default:
			}
		}
	})
	if err != nil {
		log.Close()
		return err
	}
	go func(p *Process) {
		<-p.Exited()
		log.Close()
	}(p.Process)
	select {
	case p.ReadyLine = <-ready:
		p.ReadyAfter = time.Since(start)
	case <-p.Process.Exited():
		return fmt.Errorf("peregrine exited with code %d before it was ready\n%s", p.Process.ExitCode(), p.Logs())
	case <-time.After(peregrineStartMax):
		p.Process.Kill()
		return fmt.Errorf("peregrine printed no ready line within %v\n%s", peregrineStartMax, p.Logs())
	}
	if p.Options.Settings["peregrine.namesrvListen"] == "off" || p.Options.Settings["tls.server.mode"] == "enforcing" {
		return nil
	}
	// No retry: the first request after the ready line must succeed.
	if _, err := Call(p.NameServer(), requestBrokerClusterInfo, nil, nil); err != nil {
		p.Process.Kill()
		return fmt.Errorf("peregrine printed %q, but its name server does not respond: %w", p.ReadyLine, err)
	}
	return nil
}

func (p *Peregrine) Stop(signal syscall.Signal) error {
	err := p.Process.Stop(signal, PeregrineStopMax)
	if err == nil && signal == syscall.SIGTERM && p.Process.ExitCode() != 0 {
		return fmt.Errorf("peregrine exited with code %d after SIGTERM", p.Process.ExitCode())
	}
	return err
}
