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

func parse(list tokens) (*disjunction, *Error) {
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
		return nil, unexpected(t)
	}
	// Apache RocketMQ ignores whatever follows an expression, so that "a LIKE 'x'" means "a" and
	// skips every message. Only surplus parentheses are harmless.
	end := input.Peek().Pos.Offset
	for input.Peek().Value == ")" {
		input.Next()
	}
	if t := input.Peek(); !t.EOF() {
		err := unexpected(*t)
		err.complete = end
		return nil, err
	}
	return tree, nil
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
