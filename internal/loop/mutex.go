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
func (m *Mutex) Lock() {
	m.once.Do(func() { m.held = make(chan struct{}, 1) })
	m.held <- struct{}{}
}

// Unlock follows Lock.
func (m *Mutex) Unlock() { <-m.held }
