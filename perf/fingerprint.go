package perf

import "peregrine/internal/sysio"

// Fingerprint describes this machine, for the startup banner and benchmark reports.
func Fingerprint() sysio.Machine { return sysio.Fingerprint("") }

// FingerprintAt is like Fingerprint, but includes the file system that holds dir.
func FingerprintAt(dir string) sysio.Machine { return sysio.Fingerprint(dir) }
