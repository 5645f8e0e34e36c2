package sql92

import (
	"slices"
	"strings"
	"unsafe"

	"peregrine/internal/message"
)

// Match reports whether the expression is TRUE for a message's encoded properties, which are
// borrowed for the call. It allocates nothing, unless a property overflows a double.
func (e *Expression) Match(properties []byte) bool { return e.evaluate(properties).is(true) }

// Cost estimates the most work that Match does for properties of this size. A unit is about the
// time it takes to search one byte.
func (e *Expression) Cost(size int) int {
	const (
		perNode        = 16
		perByte        = 4
		comparedAtOnce = 64
	)
	return e.nodes*perNode + size*(perByte+e.searches+e.nodes/comparedAtOnce)
}

// evaluation holds the properties that an expression names. The encoded properties are read once,
// and each is converted at most once per type, however often the expression uses it.
type evaluation []property

type property struct {
	text         string // empty if the property is missing
	long, double conversion
}

type conversion struct {
	bits     int64
	done, ok bool
}

func (e *Expression) evaluate(properties []byte) value {
	// Clearing room for NamesMax properties would take as long as evaluating a usual expression.
	if len(e.slots) <= usualNames {
		return e.evaluateIn(make(evaluation, usualNames), properties)
	}
	return e.evaluateIn(make(evaluation, NamesMax), properties)
}

const usualNames = 8

func (e *Expression) evaluateIn(state evaluation, properties []byte) value {
	for it := message.Properties(properties); ; {
		name, text, ok := it.Next()
		if !ok {
			return state.eval(e.root)
		}
		if slot, named := e.slots[string(name)]; named {
			state[slot].text = unsafe.String(&text[0], len(text))
		}
	}
}

func (s evaluation) eval(n *node) value {
	switch n.op {
	case opConstant:
		return n.value
	case opProperty:
		if text := s[n.value.slot].text; text != "" {
			return value{kind: kindProperty, slot: n.value.slot, text: text}
		}
		return value{}
	case opContains, opStartsWith, opEndsWith:
		return s.search(n)
	}
	left := s.eval(n.left)
	if left.kind == kindError {
		return left
	}
	switch n.op {
	case opAnd, opOr:
		if decisive := n.op == opOr; !left.is(decisive) {
			return combine(left, s.eval(n.right), decisive)
		}
		return left
	case opIsNull:
		return boolean(left.kind == kindNull)
	case opEqual:
		return s.equal(left, s.eval(n.right))
	}
	if left.kind == kindNull {
		return left
	}
	switch n.op {
	case opCast: // a string is never true, not even "true"
		return boolean(false)
	case opNot:
		return boolean(left.is(false))
	case opOrder:
		return s.order(left, n.right, n.accepts)
	case opBetween:
		low, high := greater|equal, less|equal
		if n.negated {
			low, high = less, greater
		}
		first := s.order(left, n.right, low)
		if first.kind == kindError || first.is(n.negated) {
			return first
		}
		return combine(first, s.order(left, n.high, high), n.negated)
	case opIn:
		_, found := slices.BinarySearch(*n.list, left.text)
		return boolean(found != n.negated)
	}
	switch left.kind { // opNegate
	case kindInt, kindLong:
		return value{kind: left.kind, bits: -left.bits}
	case kindDouble:
		return double(-left.float())
	}
	// Negating anything but a number yields null. A property is text, and is not converted to a
	// number here.
	return value{}
}

// combine finishes an AND, which FALSE decides, or an OR, which TRUE decides, after a left operand
// that did not decide it.
func combine(left, right value, decisive bool) value {
	if right.is(!decisive) {
		return left
	}
	return right
}

// search is FALSE for an empty pattern or a missing property, even if it is negated.
func (s evaluation) search(n *node) value {
	pattern := n.value.text
	if pattern == "" {
		return boolean(false)
	}
	switch v := s.eval(n.left); {
	case v.kind == kindError:
		return v
	case !v.kind.isString():
		return boolean(false)
	case n.op == opContains:
		return boolean(strings.Contains(v.text, pattern) != n.negated)
	case n.op == opStartsWith:
		return boolean(strings.HasPrefix(v.text, pattern) != n.negated)
	default:
		return boolean(strings.HasSuffix(v.text, pattern) != n.negated)
	}
}

// equal is not symmetric, for null and for booleans.
func (s evaluation) equal(a, b value) value {
	switch {
	case b.kind == kindError:
		return b
	case b.kind == kindNull:
		return boolean(a.kind == kindNull)
	case a.kind == kindNull:
		return a
	case a.kind.isString() && b.kind.isString():
		return boolean(a.text == b.text)
	case a.kind.isString() && b.kind == kindBool:
		return boolean(b.is(strings.EqualFold(a.text, "true")))
	case a.kind == kindBool && b.kind.isString():
		return failed()
	case a.kind == kindBool || b.kind == kindBool:
		return boolean(a.kind == b.kind && a.bits == b.bits)
	}
	return s.compare(a, b, equal)
}

func (s evaluation) order(a value, right *node, accepts outcomes) value {
	b := s.eval(right)
	if b.kind == kindNull || b.kind == kindError {
		return b
	}
	return s.compare(a, b, accepts)
}

// compare takes numbers and strings.
func (s evaluation) compare(a, b value, accepts outcomes) value {
	to := kindDouble
	if a.kind.isNumber() {
		to = a.kind
	} else if b.kind.isNumber() {
		to = b.kind
	}
	if a, b = s.number(a, to), s.number(b, to); a.kind == kindError || b.kind == kindError {
		return failed()
	}
	return boolean(compareNumbers(a, b)&accepts != 0)
}

// number converts a string to a kind of number, and leaves a number unchanged.
func (s evaluation) number(v value, to kind) value {
	if v.kind.isNumber() {
		return v
	}
	c := &conversion{}
	if v.kind == kindProperty {
		if c = &s[v.slot].long; to == kindDouble {
			c = &s[v.slot].double
		}
	}
	switch {
	case c.done:
	case to == kindDouble:
		c.bits, c.ok = parseDouble(v.text)
	default:
		c.bits, c.ok = parseLong(v.text)
	}
	c.done = true
	if !c.ok || (to == kindInt && c.bits != int64(int32(c.bits))) {
		return failed()
	}
	return value{kind: to, bits: c.bits}
}
