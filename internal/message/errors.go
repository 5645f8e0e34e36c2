package message

import "errors"

// ErrCorrupt matches every error about invalid data.
var ErrCorrupt = errors.New("message: corrupt")

// ErrTornTail means that the input ends inside a record.
var ErrTornTail = errors.New("message: record is truncated")

// ErrBlank means that ParseView found an end-of-file mark. View.Size is the distance from the mark
// to the end of the file.
var ErrBlank = errors.New("message: end-of-file mark")

// ErrNoRecord means that size and magic are both zero, as in unwritten space.
var ErrNoRecord = errors.New("message: no record")

// These errors match ErrCorrupt. They are preallocated because recovery hits them in its inner
// loop.
var (
	ErrBadMagic              error = corruptError("unknown magic code")
	ErrBadSize               error = corruptError("invalid total size")
	ErrBadLength             error = corruptError("a length field points outside the record")
	ErrSizeMismatch          error = corruptError("lengths do not add up to the total size")
	ErrBadMessageID          error = corruptError("malformed offset message id")
	ErrBatchBodyLength       error = corruptError("the body length of a batch element is negative or exceeds the batch")
	ErrBatchPropertiesLength error = corruptError("the properties length of a batch element is negative or exceeds the batch")
	ErrBatchTornTail         error = corruptError("batch element is truncated")
)

type corruptError string

func (e corruptError) Error() string { return "message: corrupt: " + string(e) }

func (e corruptError) Is(target error) bool { return target == ErrCorrupt }
