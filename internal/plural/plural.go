// Package plural counts things in messages for people.
package plural

import "fmt"

// Count returns n and the noun, which gets an s unless n is 1.
func Count[N int | int32 | int64](n N, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return fmt.Sprint(n, " ", noun)
}

// Phrase returns one if n is 1, and otherwise n and many. It is for a text that needs more than an
// s, such as "a slot does" and "slots do".
func Phrase(n int64, one, many string) string {
	if n == 1 {
		return one
	}
	return fmt.Sprint(n, " ", many)
}
