package commitlog

import (
	"peregrine/internal/sysio"
	"peregrine/store/internal/base"
)

// SetReadAhead applies dataReadAheadEnable to the log's open and future descriptors. Advice is best
// effort.
func (l *CommitLog) SetReadAhead(enable bool) {
	l.adviceMu.Lock()
	defer l.adviceMu.Unlock()
	if l.readAhead == enable {
		return
	}
	l.readAhead = enable
	advise := sysio.File.AdviseRandom
	if enable {
		advise = sysio.File.AdviseNormal
	}
	for _, f := range l.files.Load().files {
		if v := f.view.Load(); v != nil {
			_ = advise(v.file)
		}
		if open := l.fdCache.Acquire(base.FileKey{Start: int64(f.start)}); open != nil {
			_ = advise(open.File)
			l.fdCache.Release(open)
		}
	}
}

// adviseReads applies dataReadAheadEnable to a new descriptor. The descriptor must already be in
// the file table or the cache, so that a concurrent SetReadAhead cannot miss it.
func (l *CommitLog) adviseReads(file sysio.File) {
	l.adviceMu.Lock()
	defer l.adviceMu.Unlock()
	if !l.readAhead {
		_ = file.AdviseRandom()
	}
}
