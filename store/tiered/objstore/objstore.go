// Package objstore is the interface of tiered storage to an object store, with implementations for
// a directory and for S3.
package objstore

import (
	"context"
	"errors"
	"time"

	"peregrine/internal/config"
	"peregrine/internal/sysio"
)

// Store holds objects with names of the form "kind/name". Its methods are safe for concurrent use
// and return when the context ends. A change that has failed may still take effect.
type Store interface {
	// Put durably stores an object, whole or not at all. After an error, data may still be in use.
	Put(ctx context.Context, name string, data []byte) error
	// Get returns up to n bytes from offset on; n is positive. The error matches fs.ErrNotExist if
	// there is no such object.
	Get(ctx context.Context, name string, offset, n int64) ([]byte, error)
	// List returns the next objects of a kind whose names sort after a given one, in order. more is
	// false if there are no others.
	List(ctx context.Context, kind, after string) (objects []Object, more bool, err error)
	// Delete removes an object, if it exists. It may succeed with ErrVersionKept.
	Delete(ctx context.Context, name string) error
}

// ErrVersionKept means that an object is gone from the listings, but that its data is still stored.
var ErrVersionKept = errors.New("the bucket keeps the versions of deleted objects, so it grows for ever; allow s3:DeleteObjectVersion, " +
	"or add a lifecycle rule with NoncurrentVersionExpiration and ExpiredObjectDeleteMarker")

// Object is an element of a listing.
type Object struct {
	Name string
	// Modified returns when the object was written, which may cost a request. The error matches
	// fs.ErrNotExist if the object has gone since the listing.
	Modified func(context.Context) (time.Time, error)
}

// Listed returns an Object whose time has come with the listing.
func Listed(name string, modified time.Time) Object {
	return Object{name, func(context.Context) (time.Time, error) { return modified, nil }}
}

// Open returns the store that peregrine.tier names, without contacting it.
func Open(fsys sysio.FS, c *config.Config) (Store, error) {
	if bucket, prefix, ok := c.TierBucket(); ok {
		return newS3(c, bucket, prefix)
	}
	return NewDir(fsys, c.Tier), nil
}
