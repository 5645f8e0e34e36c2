package store

import "time"

const (
	// recordOverheadMax is what a record may have beyond maxMessageSize (topic, properties, header).
	recordOverheadMax = 64 << 10
	// openFilesMax bounds the descriptors of ConsumeQueue files and of cold CommitLog files together.
	openFilesMax = 512
	// tickInterval is the rhythm of the disk check, the hot window and the checkpoint file.
	tickInterval = time.Second
	// paceTicks is over how many ticks the pace of appends is taken that says how full the disk will be.
	paceTicks = 10
	// firstPassIntervals is after how many cleanResourceIntervals the first pass comes: a minute with the default of 10 s. Unless
	// the disk is full by then: see onInterval.
	firstPassIntervals = 6
	// manualPasses is how many passes code 329 makes look for expired files (20 in the original as well).
	manualPasses = 20
	// shrinkStepBytes is what is given back of a deleted file at a time, shrinkPause what lies between: a file of 1 GiB takes
	// 0.2 s.
	shrinkStepBytes = 64 << 20
	shrinkPause     = 10 * time.Millisecond
	// stateInterval is the least time between two state files of a running store.
	stateInterval = 10 * time.Second
)
