package admin

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"peregrine/wire"
)

// usageError is a mistake in what the user has entered.
type usageError struct{ error }

// IsUsageError reports whether err comes from Usagef.
func IsUsageError(err error) bool {
	_, isUsage := errors.AsType[usageError](err)
	return isUsage
}

// Usagef is fmt.Errorf for a mistake in what the user has entered.
func Usagef(format string, args ...any) error { return usageError{fmt.Errorf(format, args...)} }

// ErrNoResponse marks a request that the server may or may not have executed.
var ErrNoResponse = errors.New("no response")

// LiteTypeHint is the remedy for using a lite topic under a parent of another type.
const LiteTypeHint = `lite topics need a parent topic of type LITE; see "peregrine topic describe" and docs/use/lite-topics.md`

// NoBrokerHint is the remedy if a name server lacks brokers. It mentions the controller because
// replicas do not register before their first election, and after a restore that election waits for
// the operator.
const NoBrokerHint = `start the brokers; if they are running, see their logs or, for replicas, "peregrine controller status -a HOST:9878"`

// ErrNoBroker says that a name server knows no broker at all.
var ErrNoBroker = errors.New("no broker is registered with the name server, so it knows no master; " + NoBrokerHint)

const noMasterHint = `see "peregrine health" and docs/runbooks/no-master.md`

// Rejection is a response with an unexpected code.
type Rejection struct {
	from   Server
	code   wire.ResponseCode
	remark string
	isOld  bool // see isFromRocketMQ4
}

func rejectionOf(b Server, response *wire.Command) error {
	// Apache's remarks continue with a link or a stack trace.
	remark, _, _ := strings.Cut(string(response.Remark[:min(len(response.Remark), remarkBytesMax)]), "\n")
	return &Rejection{b, wire.ResponseCode(response.Code), strings.Trim(remark, " .,"), isFromRocketMQ4(response)}
}

func (r *Rejection) Error() string {
	// The code says that the request is unknown, but the broker only has the feature turned off.
	if r.code == wire.ResponseRequestCodeNotSupported && strings.Contains(r.remark, wire.RemarkACL2Off) {
		return fmt.Sprintf(`%s does not manage users; start it with authenticationEnabled=true, or see "peregrine security init"`, r.from)
	}
	hint := "see the server's log"
	switch r.code {
	case wire.ResponseRequestCodeNotSupported:
		if hint = "the broker lacks this feature"; r.from.controller {
			hint = "--controller needs the port of a controller, usually 9878"
		} else if r.from.Name == "" {
			hint = "-n needs the port of a name server, usually " + DefaultNamesrvPort
		} else if r.isOld {
			hint = "the broker runs RocketMQ 4, which is too old for this command"
		}
	case wire.ResponseControllerElectMasterFailed, wire.ResponseControllerInvalidCleanBrokerMetadata,
		wire.ResponseControllerBrokerNeedToBeRegistered:
		hint = `see "peregrine controller status"`
	case wire.ResponseSystemBusy, wire.ResponseServiceNotAvailable, wire.ResponseControllerNotLeader:
		hint = "try again later"
	case wire.ResponseMessageIllegal, wire.ResponseInvalidParameter, wire.ResponseSubscriptionParseFailed:
		hint = "correct the input"
		if strings.Contains(r.remark, wire.RemarkWrongType) {
			hint = LiteTypeHint
		}
	case wire.ResponseNoPermission:
		// This code has many causes. The remark has the remedy for some, such as a public address.
		hint = "if the server names no remedy, check --access-key, the permissions of the user, the topic, the group and the broker, " +
			"and that the group is not paused"
	case wire.ResponseTopicNotExist:
		hint = `see "peregrine topic list"`
	case wire.ResponseSubscriptionGroupNotExist:
		hint = `see "peregrine group create"`
	}
	return fmt.Sprintf("%s: %s (code %d); %s", r.from, cmp.Or(r.remark, "request failed"), r.code, hint)
}

// RejectedWith reports whether err is a response with the code.
func RejectedWith(err error, code wire.ResponseCode) bool {
	r, ok := errors.AsType[*Rejection](err)
	return ok && r.code == code
}

// Malformed explains a decoding error. It returns nil for nil.
func Malformed(b Server, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s sent an invalid response: %w; check that it is a RocketMQ server", b, err)
}

// IsDenied reports whether a broker has refused the user.
func IsDenied(err error) bool { return RejectedWith(err, wire.ResponseNoPermission) }

// IsUnsupported reports whether a server does not know the request.
func IsUnsupported(err error) bool { return RejectedWith(err, wire.ResponseRequestCodeNotSupported) }

// isFromRocketMQ4 reports whether a response names a version before 5.0.
func isFromRocketMQ4(response *wire.Command) bool {
	return response.Version > 0 && response.Version < wire.VersionV5
}

// IsMissing reports whether err is about a topic or a message that does not exist.
func IsMissing(err error) bool { return errors.Is(err, ErrNoTopic) || errors.Is(err, ErrNoMessage) }

// IsInvalid reports whether err is about the user's input.
func IsInvalid(err error) bool {
	return IsUsageError(err) || RejectedWith(err, wire.ResponseSubscriptionParseFailed)
}
