package commands

import (
	"context"
	"errors"
)

// ignoreInterrupt returns nil if err is the result of a signal.
func ignoreInterrupt(err error) error {
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}
