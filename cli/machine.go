package cli

import (
	"cmp"
	"log/slog"
	"os"
	"syscall"
	"time"

	"peregrine/broker"
	"peregrine/controller"
	"peregrine/internal/config"
	"peregrine/internal/message"
	"peregrine/internal/sysio"
	"peregrine/perf"
	"peregrine/store/tiered/objstore"
)

// Machine is what the serve command takes from the system. A simulation replaces it. All but FS may
// be nil, which means the real thing.
type Machine struct {
	FS         sysio.FS
	Network    sysio.Network
	Now        func() message.Millis // the wall clock
	IntN       func(n int) int
	Objects    objstore.Store      // of the tier
	Controller *controller.Storage // of the embedded controller
}

// Instance is what the serve command runs, within another program: the controller, the name server,
// and a broker that is replaced when its role requires that. It has no HTTP port.
type Instance struct {
	service *service
	signals chan os.Signal
}

// NewInstance prepares an Instance. cfg must be resolved, with numeric addresses and fixed ports.
func NewInstance(m Machine, cfg *config.Config, logger *slog.Logger) *Instance {
	return &Instance{service: newService(&process{cfg: cfg, logger: logger}, m), signals: make(chan os.Signal, 2)}
}

// Run returns where the process would exit, with the error that it would print. Call Release then.
func (i *Instance) Run() error {
	s := i.service
	if err := cmp.Or(s.resolveAddr(), s.loadSecurity()); err != nil {
		return err
	}
	_, err := s.runBrokers(func() <-chan os.Signal { return i.signals }, func() {})
	return err
}

// Terminate does what SIGTERM does. It does not wait, and may be called from any goroutine.
func (i *Instance) Terminate() {
	select {
	case i.signals <- syscall.SIGTERM:
	default:
	}
}

// Release ends the goroutines that Run has left to the exit of the process. They may still write.
func (i *Instance) Release() {
	s := i.service
	if s.abandoned {
		s.broker.Stop(time.Second)
	}
	if s.gateway != nil {
		_ = s.gateway.Stop(0) // it has no broker if a reopen has failed
	}
	if s.store != nil {
		_ = s.store.Close(false) // this does nothing if it is closed
	}
}

// Readiness returns what /readyz would report. It may be called from any goroutine.
func (i *Instance) Readiness() perf.Readiness {
	i.service.handlers.RLock()
	defer i.service.handlers.RUnlock()
	return i.service.readiness()
}

// Broker returns the latest broker in controller mode, which may have stopped, or nil.
func (i *Instance) Broker() *broker.Broker { return i.service.elected.Load() }
