package perf

import "peregrine/internal/sysio"

// Fingerprint describes this machine, for the startup banner and benchmark reports.
func Fingerprint() sysio.Machine { return sysio.Fingerprint("") }
