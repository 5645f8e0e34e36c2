// Package report has the results of `peregrine bench`, and shows them as JSON, as tables and as an
// HTML page. Users save that JSON for `bench diff`, so a field must keep its name and its meaning.
package report
