// Package lint holds the tests that check rules of the whole repository: the import graph, file
// size and line width, the shape of functions, vocabulary, and the files that documents name.
package lint
