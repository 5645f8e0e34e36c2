package netio

import "slices"

// phase is where a connection is in its life. It only moves forward, so phases can be compared.
type phase uint8

const (
	phaseOpen       phase = iota
	phaseClosing          // input is ignored, and the end of the iteration decides what follows
	phaseLingering        // it waits until the client has read the output
	phaseHalfClosed       // it waits until the client closes too; see closeWrite
	phaseAbandoned        // output is dropped, and the end of the iteration closes it

	// phaseClosed is entered at the start of OnClose and checked before every write, because gnet
	// would write to the descriptor even after it has been reused.
	phaseClosed
)

// nextPhases lists what may follow each phase. A client can close at any time.
var nextPhases = [...][]phase{
	phaseOpen:       {phaseClosing, phaseAbandoned, phaseClosed},
	phaseClosing:    {phaseLingering, phaseAbandoned, phaseClosed},
	phaseLingering:  {phaseHalfClosed, phaseAbandoned, phaseClosed},
	phaseHalfClosed: {phaseAbandoned, phaseClosed},
	phaseAbandoned:  {phaseClosed},
	phaseClosed:     nil,
}

// enter moves c to a phase, and reports whether that may follow its present one. Several causes can
// close a connection in one iteration, so the others are no mistake.
func (c *Conn) enter(next phase) bool {
	if !slices.Contains(nextPhases[c.phase], next) {
		return false
	}
	if c.lingers() {
		c.loop.waiting--
	}
	c.phase = next
	if c.lingers() {
		c.loop.waiting++
	}
	return true
}

func (c *Conn) lingers() bool { return c.phase == phaseLingering || c.phase == phaseHalfClosed }
