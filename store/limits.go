package store

import "time"

const (
	// recordOverheadMax is the allowance on top of maxMessageSize for header, topic and properties.
	recordOverheadMax = 64 << 10
	// tickInterval is the period of the disk check, the hot window update and the checkpoint write.
	tickInterval = time.Second
	// firstPassIntervals delays the first retention pass, in units of cleanResourceInterval: one
	// minute by default.
	firstPassIntervals = 6
	// manualPasses is the number of passes that ignore deleteWhen after DeleteExpiredLog, as in
	// Apache RocketMQ.
	manualPasses = 20
	// A move looks at moveStepBytes of a log file at a time, reads up to unitsPerRead units at
	// once, and has up to prefetchedEntries records fetched together.
	moveStepBytes     = 16 << 20
	unitsPerRead      = 512
	prefetchedEntries = 256
	// A query by key reads up to movedQueryBytesMax of moved messages. Each read counts as
	// movedReadCostBytes more, so that very small messages take no more time than large messages.
	movedQueryBytesMax = 64 << 20
	movedReadCostBytes = 1 << 10
	// confirmPauseMax is the longest of the doubling pauses in which retention waits for the
	// slaves.
	confirmPauseMax = 512 * time.Millisecond
	// unreadableMax is for how long the reads of an owed record must fail before it is given up.
	unreadableMax = time.Minute
	// smallMovedFileBytes is the size below which moved files are joined.
	smallMovedFileBytes = 1 << 20
	// The size of a backlog is estimated from samples of sampleUnits units. A verdict takes
	// verdictSamples of each queue.
	sampleUnits    = 32
	verdictSamples = 4
	// holdersNamedMax bounds the holders that a rejected send names.
	holdersNamedMax = 8
	// Pending timers count as a hold once they take more than 1/timerHoldShare of the disk.
	timerHoldShare = 20
	// holdsMax bounds the holds that are reported, and growthWindow is the time over which their
	// growth is averaged.
	holdsMax     = 100
	growthWindow = time.Minute
	// surveyRestFactor is how many times its own duration passes between two surveys that only
	// refresh the holds. With a million lite topics a survey can take seconds.
	surveyRestFactor = 20
	// A deleted file is freed in steps of shrinkStepBytes, shrinkPause apart: 0.2 s for 1 GiB.
	shrinkStepBytes = 64 << 20
	shrinkPause     = 10 * time.Millisecond
	// The automatic disk limits are Apache's ratios, but only while less than their floor is free.
	rejectPercent, rejectFloorBytes = 90, 4 << 30
	forcePercent, forceFloorBytes   = 85, 8 << 30
	// reservePercentMax bounds the space behind the automatic limit for sends.
	reservePercentMax = 40
	// usedPercent is the automatic diskMaxUsedSpaceRatio.
	usedPercent = 75
	// resumePercent is how far usage must fall below the limit before sends are accepted again.
	resumePercent = 5
	// A new store on a disk below smallDiskBytes gets log files of which at least smallDiskFiles
	// fit.
	smallDiskBytes = 4 << 30
	smallDiskFiles = 16
	// shortLogBytes is the length below which a full scan is too quick to be worth avoiding: half a
	// second on a network volume.
	shortLogBytes = 64 << 20
	// stateInterval is the minimum time between periodic writes of the state file.
	stateInterval = 10 * time.Second
)
