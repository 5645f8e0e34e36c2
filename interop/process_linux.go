package interop

import (
	"os/exec"
	"runtime"
	"sync"
	"syscall"
)

// ownGroup gives a child its own process group and has it killed when the test binary exits, for
// example on a timeout.
func ownGroup() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
}

func killGroup(pid int) error { return syscall.Kill(-pid, syscall.SIGKILL) }

// starts returns the queue of the thread that starts all children.
var starts = sync.OnceValue(func() chan<- start {
	commands := make(chan start)
	go func() {
		runtime.LockOSThread()
		for s := range commands {
			s.err <- s.cmd.Start()
		}
	}()
	return commands
})

type start struct {
	cmd *exec.Cmd
	err chan error
}

// startCommand starts cmd from a thread that never exits. The kernel sends Pdeathsig when the
// parent thread exits, not the process, and the load generator's workers terminate their threads.
func startCommand(cmd *exec.Cmd) error {
	s := start{cmd, make(chan error)}
	starts() <- s
	return <-s.err
}
