// Package base holds what the components of the store share: settings, errors, the descriptor cache
// and file helpers.
package base
