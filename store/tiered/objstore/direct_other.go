//go:build !linux || portable

package objstore

// directFlag is 0 where there is no O_DIRECT, so the write goes through the page cache.
const directFlag = 0
