package simulation

import (
	"hash/crc32"
	"math/rand/v2"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"
)

const (
	// One in placesPerFocus of the places share stallsPerFocus stalls.
	placesPerFocus, stallsPerFocus = 32, 12
	// focusTime lets the background work within a long step have its stalls too.
	focusTime = time.Second
)

// stalls holds up goroutines of the broker, as an operating system may. Most races need another
// goroutine to come between two critical sections, or between one and a write.
//
// Only the changed runtime uses it. That runs one goroutine at a time, so it needs no lock.
type stalls struct {
	yieldOneIn int
	functions  map[uintptr]function // by the address of a call
	places     map[callStack]*place

	focus      uint64 // see refocus; 0 in a run without stalls
	focusedAt  time.Time
	stallsLeft int
	watches    []*stallWatch
	held       []string // the names of the functions and files at which goroutines are held up now
	longStall  func()   // extends the next stall; see hang

	locks     int
	lastCount time.Time // see watchProgress
	spins     int       // calls of interruptSpin at lastSpin
	lastSpin  time.Time
}

func newStalls(setup step) stalls {
	return stalls{yieldOneIn: setup.number("yield"), functions: map[uintptr]function{}, places: map[callStack]*place{}}
}

// callStack has the innermost return addresses of a goroutine.
type callStack [14]uintptr

// place is a point in the code together with the calls that have led there. Without those, the
// sends would take all stalls at the append lock, and a commit or a retry would get none.
type place struct {
	hash   uint64 // 0 if it must not be held up
	focus  uint64
	visits int // within that focus
}

type function struct {
	name string
	// hash is that of its name. Unlike an address, that keeps a saved script's schedule when other
	// code changes.
	hash     uint64
	isTested bool
	observes bool
	// spins marks grpc-go's retry of a call on a closed connection. That loops until another
	// goroutine has run, and this runtime preempts none.
	spins bool
}

var (
	// The simulated disk and network must not be held up, because a crash takes their state in one
	// instant.
	untested = regexp.MustCompile(`^peregrine/(internal/sysio/|internal/simulation|store/tiered/tiertest|wire/client)`)
	// Nor must the functions that look into a broker, since they compare what they see.
	observers = regexp.MustCompile(`^peregrine/internal/simulation\.\(\*(cluster|simulation)\)`)
)

func (s *stalls) functionAt(pc uintptr) function {
	f, known := s.functions[pc]
	if !known {
		frame, _ := runtime.CallersFrames([]uintptr{pc}).Next()
		f.name = frame.Function
		f.hash = uint64(crc32.ChecksumIEEE([]byte(frame.Function)))
		f.isTested = strings.HasPrefix(frame.Function, "peregrine/") && !untested.MatchString(frame.Function)
		f.observes = observers.MatchString(frame.Function)
		f.spins = strings.HasPrefix(frame.Function, "google.golang.org/grpc.")
		s.functions[pc] = f
	}
	return f
}

func (s *stalls) placeOf(stack callStack) *place {
	if p := s.places[stack]; p != nil {
		return p
	}
	p := new(place)
	s.places[stack] = p
	for _, pc := range stack {
		f := s.functionAt(pc)
		if f.observes {
			p.hash = 0
			break
		}
		p.hash = 31*p.hash + f.hash
	}
	return p
}

// atLock is called before a lock is taken, and after it was released.
func (l *latency) atLock(caller uintptr) {
	l.watchProgress()
	f := l.functionAt(caller)
	if f.spins && rand.IntN(1000) == 0 {
		l.interruptSpin()
	}
	if !f.isTested {
		return
	}
	l.mayStall(f.name)
	if strings.HasSuffix(f.name, "base.(*Pacer).admit") {
		l.recordRest()
	}
	if l.yieldOneIn > 0 && rand.IntN(l.yieldOneIn) == 0 {
		// A request passes through several goroutines, so one turn would not let it overtake.
		for range 1 << rand.IntN(7) {
			runtime.Gosched()
		}
	}
}

// interruptSpin lets other goroutines run. If that does not end the spin, it lets time pass too:
// after a failed write, grpc-go spins until the end of the connection has crossed the link.
func (s *stalls) interruptSpin() {
	const spinsPerInstantMax = 30
	if !time.Now().Equal(s.lastSpin) {
		s.lastSpin = time.Now()
		s.spins = 0
	}
	s.spins++
	if s.spins > spinsPerInstantMax {
		time.Sleep(10 * time.Millisecond)
	}
	runtime.Gosched()
}

// mayStall now and then holds up its caller. name is that of its function, or of the file that it
// is changing.
func (l *latency) mayStall(name string) {
	if l.focus == 0 {
		return
	}
	if time.Since(l.focusedAt) > focusTime {
		l.refocus()
	}
	if l.stallsLeft == 0 {
		return
	}
	p := l.placeOf(callers())
	if p.hash == 0 || !p.visit(l.focus) && !l.isWanted(name) {
		return
	}
	l.stallsLeft--
	l.announce(name)
	if wait := l.longStall; wait != nil {
		l.longStall = nil
		wait()
	}
	l.held = append(l.held, name)
	time.Sleep(l.next("stall"))
	i := slices.Index(l.held, name)
	l.held = slices.Delete(l.held, i, i+1)
}

// isHeldAt reports whether a goroutine is held up now in a function whose name contains a text.
func (s *stalls) isHeldAt(at string) bool {
	return slices.ContainsFunc(s.held, func(name string) bool { return strings.Contains(name, at) })
}

// visit reports whether to stall. The chance falls with each visit, so that a busy place leaves
// some stalls to those that are seldom reached.
func (p *place) visit(focus uint64) bool {
	if (p.hash*focus>>32)%placesPerFocus > 0 {
		return false
	}
	if p.focus != focus {
		p.focus = focus
		p.visits = 0
	}
	p.visits++
	return rand.IntN(1+p.visits) == 0
}

// refocus chooses the places at which the next few stalls happen. If they were spread over all
// places, the goroutine that should overtake would be held up as often as its rival.
func (l *latency) refocus() {
	if changedRuntime && slices.Contains(l.kinds, "stall") {
		l.focus = rand.Uint64() | 1
		l.focusedAt = time.Now()
		l.stallsLeft = stallsPerFocus
	}
}

// stallWatch is the wait for a stall at a function or a file whose name contains a text.
type stallWatch struct {
	at    string
	begun chan struct{}
}

// nextStall returns a channel that is closed when the next such stall begins, or nil in a run
// without stalls. A request or a crash at that instant meets a goroutine in the middle of its work.
// Unless at is empty, the stall comes soon after that work has begun, whatever the focus.
func (s *stalls) nextStall(at string) <-chan struct{} {
	if s.focus == 0 {
		return nil
	}
	for _, w := range s.watches {
		if w.at == at {
			return w.begun
		}
	}
	w := &stallWatch{at, make(chan struct{})}
	s.watches = append(s.watches, w)
	return w.begun
}

func (s *stalls) isWanted(name string) bool {
	draw := rand.IntN(10)
	return slices.ContainsFunc(s.watches, func(w *stallWatch) bool {
		return w.at != "" && strings.Contains(name, w.at) && draw < w.chanceInTen()
	})
}

// chanceInTen is low for a watch of a whole package, so that the stall does not always come at the
// package's first lock. A round of checks passes some of its windows only once.
func (w *stallWatch) chanceInTen() int {
	if slices.ContainsFunc(checkWindows, func(window checkWindow) bool { return window.function == w.at }) {
		return 5
	}
	return 1
}

func (s *stalls) announce(name string) {
	s.watches = slices.DeleteFunc(s.watches, func(w *stallWatch) bool {
		matches := strings.Contains(name, w.at)
		if matches {
			close(w.begun)
		}
		return matches
	})
}

// waitForStall takes at, as for nextStall, and the longest wait in for.
func (s *simulation) waitForStall(st step) {
	select {
	case <-s.node.latency.nextStall(st.text("at")):
	case <-time.After(st.duration("for")):
	}
}

// watchProgress ends a run whose goroutines keep each other busy, so that no time can pass.
func (s *stalls) watchProgress() {
	const locksPerInstantMax = 1 << 22
	s.locks++
	if s.locks%locksPerInstantMax > 0 {
		return
	}
	if time.Now().Equal(s.lastCount) {
		panic("livelock: millions of locks were taken in one instant")
	}
	s.lastCount = time.Now()
}
