package output

import "peregrine/admin"

// This file has the tables that both a command and the console print after a change.

// SentTable starts the table for SentRow.
func (p *Printer) SentTable() { p.Table("BROKER", "QUEUE", "OFFSET", "ID") }

// SentRow prints where a message has been stored.
func (p *Printer) SentRow(s admin.Sent) {
	p.Row(s, s.Broker, s.Queue, Optional(s.Offset, "delayed"), s.ID)
}

// Moves prints the table of the offsets that a seek changes.
func (p *Printer) Moves(moves []admin.Move) {
	p.Table("TOPIC", "BROKER", "QUEUE", "FROM", "TO", "LAG")
	for _, m := range moves {
		p.Row(m, m.Topic, m.Broker, m.Queue, Optional(m.From, ""), m.To, m.Lag)
	}
}

// OutcomeTable starts the table for OutcomeRow.
func (p *Printer) OutcomeTable() { p.Table("BROKER", "OFFSET", "ID", "OUTCOME", "TO") }

// OutcomeRow prints what has been done with a dead letter.
func (p *Printer) OutcomeRow(o admin.LetterOutcome) {
	p.Row(o, o.Broker, o.Offset, o.ID, o.Outcome, o.To)
}
