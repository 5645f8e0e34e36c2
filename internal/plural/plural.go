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
