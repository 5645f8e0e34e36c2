package sql92

import (
	"errors"
	"io"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/alecthomas/participle/v2/lexer"
)

const (
	tokenKeyword lexer.TokenType = iota + 1 // in upper case; includes punctuation
	tokenName
	tokenString // with its quotes; after IN, all strings of the list
	tokenInteger
	tokenFloat
	tokenInvalid // no rule accepts it
)

var keywords = [...]string{"NOT", "AND", "OR", "BETWEEN", "IN", "TRUE", "FALSE", "NULL", "IS", "CONTAINS", "STARTSWITH", "ENDSWITH"}

// tokens is the input of the parser. It ends with EOF.
type tokens []lexer.Token

func (t *tokens) Next() (lexer.Token, error) {
	next := (*t)[0]
	if !next.EOF() {
		*t = (*t)[1:]
	}
	return next, nil
}

// symbols names the token types for the grammar. Text is split by scan, which enforces the limits.
type symbols struct{}

func (symbols) Symbols() map[string]lexer.TokenType {
	return map[string]lexer.TokenType{
		"EOF": lexer.EOF, "Name": tokenName, "String": tokenString, "Integer": tokenInteger, "Float": tokenFloat,
	}
}

func (symbols) Lex(string, io.Reader) (lexer.Lexer, error) { return nil, errors.ErrUnsupported }

// scan splits text into tokens, up to the first invalid one.
func scan(text string) (list tokens, err *Error) {
	lastBreak := strings.LastIndexAny(text, "\r\n")
	depth := 0
	searches := 0
	at := 0
	for at < len(text) {
		rest := text[at:]
		if n := blank(rest, at < lastBreak); n > 0 {
			at += n
			continue
		}
		t := lexer.Token{Pos: lexer.Position{Offset: at}}
		t.Type, t.Value = token(rest)
		if n := len(list); t.Type == tokenString && endsInsideList(list) {
			// A list is one token, because the parser allocates kilobytes for each.
			at += len(t.Value)
			list[n-2].Value = text[list[n-2].Pos.Offset:at]
			list = list[:n-1]
			continue
		}
		switch t.Value {
		case "(":
			depth++
		case ")":
			depth--
		case "CONTAINS":
			searches++
		}
		switch {
		case len(list) == TokensMax:
			return nil, errorAt(at, "more than %d tokens", TokensMax)
		case depth > DepthMax:
			return nil, errorAt(at, "more than %d nested parentheses", DepthMax)
		case searches > SearchesMax:
			return nil, errorAt(at, "more than %d CONTAINS operators", SearchesMax)
		}
		if list, at = append(list, t), at+len(t.Value); t.Type == tokenInvalid {
			break
		}
	}
	return append(list, lexer.EOFToken(lexer.Position{Offset: at})), nil
}

// endsInsideList reports whether the last tokens are IN, a parenthesis, a string and a comma.
func endsInsideList(list tokens) bool {
	n := len(list)
	opensList := n >= 4 && list[n-4].Value == "IN" && list[n-3].Value == "("
	return opensList && list[n-2].Type == tokenString && list[n-1].Value == ","
}

// appendStrings appends the contents of the strings in a token.
func appendStrings(list []string, s string) []string {
	for s != "" {
		n := blank(s, true)
		if n == 0 {
			kind, text := token(s)
			if n = len(text); kind == tokenString {
				list = append(list, unquote(text))
			}
		}
		s = s[n:]
	}
	return list
}

// blank returns the length of the space or comment at the start of s. Without a line break after
// it, "--" is two minus signs.
func blank(s string, breakFollows bool) int {
	switch {
	case strings.IndexByte(" \t\n\r\f", s[0]) >= 0:
		return 1
	case breakFollows && strings.HasPrefix(s, "--"):
		return strings.IndexAny(s, "\r\n")
	case strings.HasPrefix(s, "/*"):
		if end := strings.Index(s[2:], "*/"); end >= 0 {
			return end + 4
		}
	}
	return 0
}

// token returns the longest token at the start of s.
func token(s string) (lexer.TokenType, string) {
	switch c := s[0]; {
	case c == '\'':
		for i := 1; i < len(s); i++ {
			if s[i] != '\'' {
				continue
			}
			if i++; i == len(s) || s[i] != '\'' {
				return tokenString, s[:i]
			}
		}
	case isLetter(c):
		word := s[:span(s, func(c byte) bool { return isLetter(c) || isDigit(c) })]
		if i := slices.IndexFunc(keywords[:], func(k string) bool { return strings.EqualFold(k, word) }); i >= 0 {
			return tokenKeyword, keywords[i]
		}
		return tokenName, word
	case isDigit(c) || c == '.':
		n, digits := mantissa(s, isDigit), span(s, isDigit)
		if n == 0 {
			break
		}
		if n += exponent(s[n:], 'e'); n > digits {
			return tokenFloat, s[:n]
		}
		if c == '0' {
			n = 1
		} else if n < len(s) && lower(s[n]) == 'l' {
			n++
		}
		return tokenInteger, s[:n]
	case strings.HasPrefix(s, "<>"), strings.HasPrefix(s, "<="), strings.HasPrefix(s, ">="):
		return tokenKeyword, s[:2]
	case strings.IndexByte("=<>(),+-", c) >= 0:
		return tokenKeyword, s[:1]
	}
	_, n := utf8.DecodeRuneInString(s)
	return tokenInvalid, s[:n]
}

func lower(c byte) byte    { return c | 0x20 }
func isDigit(c byte) bool  { return '0' <= c && c <= '9' }
func isHex(c byte) bool    { return isDigit(c) || ('a' <= lower(c) && lower(c) <= 'f') }
func isLetter(c byte) bool { return ('a' <= lower(c) && lower(c) <= 'z') || c == '_' || c == '$' }

// span returns the number of leading bytes that satisfy is.
func span(s string, is func(byte) bool) (n int) {
	for n < len(s) && is(s[n]) {
		n++
	}
	return n
}

// mantissa returns the length of the leading digits with an optional point, or 0 without a digit.
func mantissa(s string, digit func(byte) bool) int {
	n := span(s, digit)
	if n < len(s) && s[n] == '.' {
		if fraction := span(s[n+1:], digit); n+fraction > 0 {
			return n + 1 + fraction
		}
	}
	return n
}

// exponent returns the length of a leading exponent that starts with letter in either case, or 0.
func exponent(s string, letter byte) int {
	if s == "" || lower(s[0]) != letter {
		return 0
	}
	digits, _ := cutSign(s[1:])
	if n := span(digits, isDigit); n > 0 {
		return len(s) - len(digits) + n
	}
	return 0
}

func cutSign(s string) (rest string, negative bool) {
	if s != "" && (s[0] == '+' || s[0] == '-') {
		return s[1:], s[0] == '-'
	}
	return s, false
}
