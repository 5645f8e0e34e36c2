package sysio

// Tests that also run on faultfs are in package sysio_test, because faultfs imports this package.
const (
	BackupSuffix = backupSuffix
)

var (
	AllocateByWriting = allocateByWriting
	Touch             = touch
)
