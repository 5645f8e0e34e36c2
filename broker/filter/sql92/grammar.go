package sql92

import (
	"errors"
	"sync"

	"github.com/alecthomas/participle/v2"
	"github.com/alecthomas/participle/v2/lexer"

	"peregrine/broker/tables/names"
)

// The grammar, from the lowest precedence to the highest. NOT binds tighter than any comparison.
type (
	disjunction struct {
		Terms []*conjunction `parser:"@@ ('OR' @@)*"`
	}
	conjunction struct {
		Terms []*equality `parser:"@@ ('AND' @@)*"`
	}
	equality struct {
		Left  *comparison     `parser:"@@"`
		Tests []*equalityTest `parser:"@@*"`
	}
	equalityTest struct {
		Operator string      `parser:"( @('=' | '<>')"`
		Right    *comparison `parser:"  @@"`
		NotNull  bool        `parser:"| 'IS' @'NOT'? 'NULL' )"`
	}
	comparison struct {
		Left  *unary            `parser:"@@"`
		Tests []*comparisonTest `parser:"@@*"`
	}
	comparisonTest struct {
		Operator string     `parser:"( @('<' | '<=' | '>' | '>=')"`
		Right    *unary     `parser:"  @@"`
		Negated  *predicate `parser:"| 'NOT' @@"`
		Plain    *predicate `parser:"| @@ )"`
	}
	predicate struct {
		Low      *unary   `parser:"( 'BETWEEN' @@"`
		High     *unary   `parser:"  'AND' @@"`
		List     []string `parser:"| 'IN' '(' @String (',' @String)* ')'"`
		Operator string   `parser:"| @('CONTAINS' | 'STARTSWITH' | 'ENDSWITH')"`
		Text     string   `parser:"  @String )"`
	}
	unary struct {
		Pos       lexer.Position
		Operators []string     `parser:"@('+' | '-' | 'NOT')*"`
		Value     lexer.Token  `parser:"( @(Name | String | Integer | Float | 'TRUE' | 'FALSE' | 'NULL')"`
		Group     *disjunction `parser:"| '(' @@ ')' )"`
	}
)

// parser is built on first use. One token decides every choice, and without lookahead participle
// never backtracks, so its work is linear.
var parser = sync.OnceValue(func() *participle.Parser[disjunction] {
	return participle.MustBuild[disjunction](participle.Lexer(symbols{}), participle.UseLookahead(0))
})

// parse also reports whether it has ignored text after the expression.
func parse(list tokens) (_ *disjunction, ignoresText bool, _ *Error) {
	all := list
	input, _ := lexer.Upgrade(&list) // Next never fails
	tree, err := parser().ParseFromLexer(input, participle.AllowTrailing(true))
	if err != nil {
		t := *input.Peek()
		if cause, ok := errors.AsType[participle.Error](err); ok {
			for _, t = range all {
				if t.Pos.Offset >= cause.Position().Offset {
					break
				}
			}
		}
		return nil, false, unexpected(t)
	}
	// Apache RocketMQ ignores whatever follows an expression, so "a = 1 b = 2" means "a = 1". But
	// text after a property is an unknown operator. "a LIKE 'x'" would mean "a", and so would skip
	// every message.
	last, next := all[input.Cursor()-1], input.Peek()
	isUnknownOperator := last.Type == tokenName && !next.EOF() && next.Value != ")"
	if isUnknownOperator || next.Type == tokenInvalid {
		err := unexpected(*next)
		err.complete = next.Pos.Offset
		return nil, false, err
	}
	return tree, !next.EOF(), nil
}

func unexpected(t lexer.Token) *Error {
	switch at := t.Pos.Offset; {
	case t.EOF():
		return errorAt(at, "unexpected end of the expression")
	case t.Value == "'":
		return errorAt(at, "unterminated string")
	default:
		return errorAt(at, "unexpected %q", names.Quote(t.Value))
	}
}
