// Package requests builds the send requests of `peregrine bench`, and reads their responses,
// without allocating. Each body begins with a [Stamp], by which a consumer recognises the message.
package requests
