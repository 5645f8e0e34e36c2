package wire

import (
	"errors"
	"fmt"
)

// ErrMalformed matches every error about an undecodable frame. The stream cannot be trusted
// afterwards, so close the connection without responding, as Apache RocketMQ does.
var ErrMalformed = errors.New("wire: malformed")

// These errors match ErrMalformed. They are preallocated because clients can trigger them at any
// rate.
var (
	ErrFrameLength  error = malformedError("frame length outside 4 … 16777212")
	ErrEncoding     error = malformedError("header encoding is neither JSON nor binary")
	ErrHeaderLength error = malformedError("header length exceeds the frame")
	ErrHeaderBinary error = malformedError("invalid binary header")
	ErrHeaderJSON   error = malformedError("invalid JSON header")
	ErrHeaderNumber error = malformedError("number in the JSON header is not a 32-bit integer")
	ErrTooManyExt   error = malformedError("too many ext fields")
	ErrDepth        error = malformedError("JSON nested too deeply")
)

type malformedError string

func (e malformedError) Error() string { return "wire: malformed: " + string(e) }

func (e malformedError) Is(target error) bool { return target == ErrMalformed }

// HeaderError reports a missing or invalid ext field. The frame itself is valid, so send an error
// response and keep the connection.
type HeaderError struct {
	Field  string // full name of the field, also for the one-letter keys of SEND_MESSAGE_V2
	Value  string // truncated to 64 bytes; empty for ReasonMissing
	Reason string
}

// Reasons in a HeaderError.
const (
	ReasonMissing = "is missing"
	ReasonInt32   = "is not a 32-bit integer"
	ReasonInt64   = "is not a 64-bit integer"
	ReasonFloat   = "is not a number"
)

func (e *HeaderError) Error() string {
	if e.Reason == ReasonMissing {
		return fmt.Sprintf("request header field %s %s", e.Field, e.Reason)
	}
	return fmt.Sprintf("request header field %s %s: %q", e.Field, e.Reason, e.Value)
}

func fieldMissing(field string) *HeaderError {
	return &HeaderError{Field: field, Reason: ReasonMissing}
}

func fieldInvalid(field, reason string, value []byte) *HeaderError {
	const shown = 64
	return &HeaderError{Field: field, Reason: reason, Value: string(value[:min(len(value), shown)])}
}
