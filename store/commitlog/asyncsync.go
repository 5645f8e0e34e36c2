package commitlog

// StartSync begins a sync of all appended records, which then runs in the kernel; see
// sysio.AsyncSyncer. It returns false if the sync needs more than one step, or if another sync is
// running. The caller then uses Sync.
//
// The next PollSync, Sync or WriteBack takes the result. So no goroutine ever waits for the caller
// of StartSync, which may be an event loop that has other work.
//
// hot: 0 allocs, never waits.
func (l *CommitLog) StartSync(eventFD int) bool {
	if !l.syncMu.TryLock() {
		return false
	}
	defer l.syncMu.Unlock()
	// The kernel syncs the whole file, so it would wait for the zeros of the prewriter too.
	if l.started.to != 0 || l.prewrite.isWriting.Load() || l.Err() != nil {
		return false
	}
	s := l.beginSync()
	f := l.files.Load().at(s.from)
	isOneStep := f != nil && s.from < s.to && s.to <= f.end() && int64(s.to) <= l.syncedDir.Load() && l.clearedTo.Load() == 0
	if !isOneStep || l.needsSteps(s.from, s.to) {
		return false
	}
	if v := f.view.Load(); v == nil || !l.asyncSyncer.Start(v.file, eventFD) {
		return false
	}
	l.started = s
	return true
}

// PollSync reports whether the sync of StartSync is known to be running still, in which case the
// kernel has yet to signal its eventfd. Otherwise Flushed tells how far the log is durable.
//
// hot: 0 allocs, never waits.
func (l *CommitLog) PollSync() (isRunning bool) {
	if !l.syncMu.TryLock() {
		return false
	}
	defer l.syncMu.Unlock()
	l.finishStarted(false)
	return l.started.to != 0
}

// finishStarted takes the result of the sync of StartSync, if there is one. Every other sync or
// writeback must wait for that result first. The kernel reports a failed write only once for each
// descriptor, so the other call could take the error, and this sync would seem to have succeeded.
// The caller holds syncMu.
func (l *CommitLog) finishStarted(wait bool) {
	if l.started.to == 0 {
		return
	}
	if hasEnded, err := l.asyncSyncer.Finish(wait); hasEnded {
		_ = l.endSync(l.started, err) // Err keeps the failure
		l.started = logSync{}
	}
}
