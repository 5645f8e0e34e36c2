package loop

import "sync"

// Mutex is for a lock whose holder may wait for a peer or for time. A goroutine that waits for a
// sync.Mutex stops the clock of a simulation, and one that waits for this does not. The zero value
// is unlocked.
type Mutex struct {
	once sync.Once
	held chan struct{}
}

// Lock waits until m is free.
func (m *Mutex) Lock() { m.slot() <- struct{}{} }

// TryLock takes m if it is free, and reports whether it was.
func (m *Mutex) TryLock() bool {
	select {
	case m.slot() <- struct{}{}:
		return true
	default:
		return false
	}
}

func (m *Mutex) slot() chan struct{} {
	m.once.Do(func() { m.held = make(chan struct{}, 1) })
	return m.held
}

// Unlock follows Lock.
func (m *Mutex) Unlock() { <-m.held }
