// Package sql92 compiles and evaluates SQL92 filters on message properties. The grammar and the
// typing rules are those of SelectorParser and ComparisonExpression in Apache RocketMQ 5.5.0:
//
//   - A property is a string, or null if it is missing. AND, OR and NOT are three-valued, and only
//     TRUE selects a message.
//   - A property that is compared with a number is converted to that number's type: int, long or
//     double. If the conversion fails, the whole expression selects nothing.
//   - <, <=, > and >= compare two properties as doubles.
//
// Unlike Apache RocketMQ, it rejects an unknown operator after a property, and has limits.
package sql92

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/alecthomas/participle/v2/lexer"
)

// Error is the reason why an expression is invalid.
type Error struct {
	Offset  int // in bytes from the start of the expression
	Problem string

	complete int // if not 0, the text before this offset is a whole expression
}

func (e *Error) Error() string { return fmt.Sprintf("%s at position %d", e.Problem, e.Offset+1) }

func errorAt(offset int, format string, args ...any) *Error {
	return &Error{Offset: offset, Problem: fmt.Sprintf(format, args...)}
}

// Expression is an immutable compiled filter. It is safe for concurrent use.
type Expression struct {
	root  *node
	slots map[string]uint8 // numbers the property names

	nodes, searches        int
	testsText, ignoresText bool
}

// Mistake returns an error for an expression that Apache RocketMQ accepts, but that does not select
// what its author meant. A group with such a filter would pass over messages that it wants.
func (e *Expression) Mistake() error {
	switch {
	case e.testsText:
		return errors.New("a quoted text is the same for every message; write the name of a property without quotes, as in TAGS = 'A'")
	case e.ignoresText:
		return errors.New("text follows the first complete expression; join conditions with AND or OR")
	}
	return nil
}

type operator uint8

const (
	opConstant operator = iota
	opProperty
	opNegate
	// The remaining operators yield a boolean or null.
	opCast
	opNot
	opAnd
	opOr
	opEqual
	opIsNull
	opOrder
	opBetween
	opIn
	opContains
	opStartsWith
	opEndsWith
)

// outcomes is a set of results of a comparison.
type outcomes uint8

const (
	less outcomes = 1 << iota
	equal
	greater
)

type node struct {
	op      operator
	negated bool     // NOT BETWEEN, NOT IN, NOT CONTAINS and so on
	accepts outcomes // of opOrder
	value   value    // a constant, the slot of a property, or the text to search for

	left, right, high *node
	list              *[]string // of opIn, sorted
}

func (n *node) isConstant(k kind) bool { return n.op == opConstant && n.value.kind == k }
func (n *node) isNumber() bool         { return n.op == opConstant && n.value.kind.isNumber() }

// Compile parses and checks an expression, and retains text. The error is an *Error. The largest
// expressions take tens of milliseconds, so do not call it on an event loop.
func Compile(text string) (*Expression, error) {
	if len(text) > BytesMax {
		return nil, errorAt(BytesMax, "more than %d bytes", BytesMax)
	}
	list, err := scan(text)
	if err != nil {
		return nil, err
	}
	tree, ignoresText, err := parse(list)
	if err != nil {
		return nil, err
	}
	c := compiler{Expression: &Expression{slots: map[string]uint8{}, ignoresText: ignoresText}}
	c.root = c.condition(c.disjunction(tree), 0)
	if c.err != nil {
		return nil, c.err
	}
	return c.Expression, nil
}

// compiler turns the syntax tree into nodes. It keeps the first error and carries on.
type compiler struct {
	*Expression
	err *Error
}

func (c *compiler) fail(at int, format string, args ...any) {
	if c.err == nil {
		c.err = errorAt(at, format, args...)
	}
}

func (c *compiler) add(n node) *node {
	c.nodes++
	isTest := n.op >= opEqual
	comparesProperty := n.right != nil && n.right.op != opConstant
	if isTest && n.left != nil && n.left.isConstant(kindString) && !comparesProperty {
		// Programs that build a filter from parts often begin it with '1' = '1'.
		isTautology := n.op == opEqual && n.right.value == n.left.value
		c.testsText = c.testsText || !isTautology
	}
	return &n
}

// condition returns n for use where a boolean is required.
func (c *compiler) condition(n *node, at int) *node {
	switch {
	case n.op == opProperty:
		return c.add(node{op: opCast, left: n})
	case n.op < opCast && !n.isConstant(kindBool) && !n.isConstant(kindNull):
		c.fail(at, "a number or string in place of a condition")
	}
	return n
}

func (c *compiler) disjunction(d *disjunction) *node {
	n := c.conjunction(d.Terms[0])
	for _, term := range d.Terms[1:] {
		left := c.condition(n, d.Terms[0].Terms[0].Left.Left.Pos.Offset)
		n = c.add(node{op: opOr, left: left, right: c.condition(c.conjunction(term), term.Terms[0].Left.Left.Pos.Offset)})
	}
	return n
}

func (c *compiler) conjunction(d *conjunction) *node {
	n := c.equality(d.Terms[0])
	for _, term := range d.Terms[1:] {
		left := c.condition(n, d.Terms[0].Left.Left.Pos.Offset)
		n = c.add(node{op: opAnd, left: left, right: c.condition(c.equality(term), term.Left.Left.Pos.Offset)})
	}
	return n
}

func (c *compiler) equality(e *equality) *node {
	n := c.comparison(e.Left)
	for _, test := range e.Tests {
		if test.Right == nil {
			n = c.add(node{op: opIsNull, left: n})
		} else {
			right, at := c.comparison(test.Right), e.Left.Left.Pos.Offset
			switch {
			case n.isConstant(kindNull) || right.isConstant(kindNull):
				c.fail(at, "%s with NULL in place of IS [NOT] NULL", test.Operator)
			case n.isConstant(kindBool) && right.op == opConstant && right.value.kind != kindBool:
				c.fail(at, "a boolean compared with a number or string")
			}
			n = c.add(node{op: opEqual, left: n, right: right})
		}
		if test.NotNull || test.Operator == "<>" {
			n = c.add(node{op: opNot, left: n})
		}
	}
	return n
}

func (c *compiler) comparison(e *comparison) *node {
	n, at := c.unary(e.Left), e.Left.Pos.Offset
	for _, test := range e.Tests {
		switch {
		case test.Negated != nil:
			n = c.predicate(n, at, test.Negated, true)
		case test.Plain != nil:
			n = c.predicate(n, at, test.Plain, false)
		default:
			accepts := less
			if test.Operator[0] == '>' {
				accepts = greater
			}
			if len(test.Operator) == 2 {
				accepts |= equal
			}
			n = c.add(node{op: opOrder, accepts: accepts, left: c.ordered(n, at), right: c.bound(test.Right)})
		}
	}
	return n
}

// ordered returns n for use as an operand of <, <=, >, >= or BETWEEN.
func (c *compiler) ordered(n *node, at int) *node {
	if n.op >= opCast || (n.op == opConstant && !n.isNumber()) {
		c.fail(at, "<, <=, >, >= and BETWEEN need a number or property")
	}
	return n
}

func (c *compiler) bound(u *unary) *node { return c.ordered(c.unary(u), u.Pos.Offset) }

func (c *compiler) predicate(left *node, at int, p *predicate, negated bool) *node {
	n := c.add(node{left: left, negated: negated})
	c.testsText = c.testsText || left.isConstant(kindString)
	switch {
	case p.Low != nil:
		n.op = opBetween
		n.left = c.ordered(left, at)
		n.right = c.bound(p.Low)
		n.high = c.bound(p.High)
		checksBounds := !negated && n.right.isNumber() && n.high.isNumber()
		if checksBounds && compareNumbers(n.right.value, n.high.value) == greater {
			c.fail(p.Low.Pos.Offset, "the lower bound of BETWEEN exceeds the upper one")
		}
	case p.List != nil:
		if left.op != opProperty {
			c.fail(at, "IN needs a property on its left")
		}
		var list []string
		for _, text := range p.List {
			list = appendStrings(list, text)
		}
		slices.Sort(list)
		list = slices.Clone(slices.Compact(list))
		n.op = opIn
		n.list = &list
	case p.Operator == "CONTAINS":
		n.op = opContains
		c.searches++
	case p.Operator == "STARTSWITH":
		n.op = opStartsWith
	default:
		n.op = opEndsWith
	}
	if p.Text != "" {
		n.value.text = unquote(p.Text)
	}
	return n
}

func (c *compiler) unary(u *unary) (n *node) {
	if u.Group != nil {
		n = c.disjunction(u.Group)
	} else {
		n = c.operand(u.Value)
	}
	for _, op := range slices.Backward(u.Operators) {
		switch op {
		case "-":
			n = c.add(node{op: opNegate, left: n})
		case "NOT":
			n = c.add(node{op: opNot, left: c.condition(n, u.Pos.Offset)})
		}
	}
	return n
}

func (c *compiler) operand(t lexer.Token) *node {
	n, at := c.add(node{}), t.Pos.Offset
	switch {
	case t.Type == tokenName:
		slot, known := c.slots[t.Value]
		if !known && len(c.slots) == NamesMax {
			c.fail(at, "more than %d property names", NamesMax)
		} else if !known {
			slot = uint8(len(c.slots))
			c.slots[t.Value] = slot
		}
		n.op = opProperty
		n.value.slot = slot
	case t.Type == tokenString:
		n.value = value{kind: kindString, text: unquote(t.Value)}
	case t.Type == tokenInteger:
		i, err := strconv.ParseInt(strings.TrimRight(t.Value, "lL"), 10, 64)
		if err != nil {
			c.fail(at, "an integer that exceeds 64 bits")
		}
		n.value = (value{kind: kindInt, bits: i})
		// The value alone decides between int and long. The suffix L has no effect.
		if i > math.MaxInt32 {
			n.value.kind = kindLong
		}
	case t.Type == tokenFloat:
		f, err := strconv.ParseFloat(t.Value, 64)
		if err != nil {
			c.fail(at, "a number that exceeds the range of a double")
		} else if f == 0 {
			c.fail(at, "a floating-point zero in place of 0")
		}
		n.value = double(f)
	case t.Value != "NULL":
		n.value = boolean(t.Value == "TRUE")
	}
	return n
}

func unquote(s string) string { return strings.ReplaceAll(s[1:len(s)-1], "''", "'") }
