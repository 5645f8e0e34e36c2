package doctor

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"peregrine/internal/diagnosis"
	"peregrine/internal/plural"
	"peregrine/internal/syncprobe"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/compaction"
	"peregrine/store/moved"
)

const (
	// roomBytesMin is the room below which the disk is reported as nearly full, unless that is
	// more than a tenth of it.
	roomBytesMin = 2 << 30
	// The probe ends after syncsMax syncs or syncTimeMax.
	syncsMax    = 100
	syncTimeMax = time.Second
	// Producers give up after 3 s.
	stalledSync = 500 * time.Millisecond
)

func (d *doctor) existing(dir string) string { return syncprobe.ExistingDir(d.fs, dir) }

// checkStore returns the size of a log file.
func (d *doctor) checkStore() (fileBytes int64) {
	const check = "store"
	root := d.cfg.StorePathRootDir
	var denied []string
	for _, dir := range slices.Concat([]string{root}, d.cfg.LogDirs(), []string{filepath.Join(root, "consumequeue"),
		filepath.Join(root, "config"), filepath.Join(root, "index")}) {
		dir = d.existing(dir)
		if err := sysio.Writable(dir); err != nil && !slices.Contains(denied, dir) {
			denied = append(denied, dir)
			d.add(check, fail, fmt.Sprintf("uid %d cannot write to the directory: %v", os.Getuid(), err),
				"run as its owner, change its owner, or choose another directory with --store")
		}
	}
	d.checkLock(filepath.Join(root, "lock"))
	if err := d.cfg.CheckStoreMode(); err != nil {
		d.add(check, fail, err.Error(), "follow the advice in the message")
		return d.cfg.MappedFileSizeCommitLog
	}
	survey, err := d.inspectStore(check)
	if err == nil {
		err = compaction.Inspect(d.fs, d.cfg, survey.LogBytes == 0)
	}
	if err != nil {
		fix := "follow the advice in the message; the broker refuses the directory until then"
		if store.Repairable(err) {
			fix = `follow the advice in the message, or see the plan of "peregrine dump --repair"`
		}
		d.add(check, fail, strings.TrimPrefix(err.Error(), "store: "), fix)
		return d.cfg.MappedFileSizeCommitLog
	}
	for _, warning := range survey.Warnings {
		d.add(check, warn, warning, "make sure that you do not need this data, or restore it")
	}
	if survey.Takeover != "" {
		d.add("takeover", warn, "the next start takes over "+survey.Takeover,
			"read docs/reference/takeover.md first: Apache RocketMQ cannot simply open the directory afterwards")
	}
	contents := fmt.Sprintf("%s has %s of log files and %s", root, diagnosis.Bytes(survey.LogBytes), plural.Count(survey.Queues, "queue"))
	switch {
	case survey.LogBytes == 0 && d.report.File != "":
		d.add(check, warn, root+" has no log; the broker would start empty",
			"none needed for a new broker; if it should have messages, set storePathRootDir or run as the user whose ~/store it is")
	case survey.LogBytes == 0:
		d.add(check, ok, root+" has no log yet; the broker creates it", "")
	case d.running:
		d.add(check, ok, contents+"; a broker is using it, and must stop before another starts", "")
	case survey.Aborted:
		d.add(check, warn, contents+"; the last broker did not stop cleanly",
			`none needed: the next start recovers. "peregrine dump --verify" checks every record`)
	default:
		d.add(check, ok, contents+`; "peregrine dump --verify" checks every record`, "")
	}
	if (survey.ApacheRanLast || survey.FullScan != "") && survey.LogBytes > 0 {
		d.checkStart(survey)
	}
	if survey.LogBytes > survey.FileBytes {
		d.checkHolds(survey)
	}
	d.checkMoved()
	return survey.FileBytes
}

// checkMoved warns an operator who wants to give the store back to Apache RocketMQ.
func (d *doctor) checkMoved() {
	const check = "going back"
	bytes, err := moved.BytesIn(d.fs, d.cfg.StorePathRootDir)
	if err != nil {
		d.add(check, fail, err.Error(), "check the directory's permissions")
	} else if bytes > 0 {
		d.add(check, warn, diagnosis.Bytes(bytes)+" of owed messages were moved out of the log, and Apache RocketMQ would not deliver them",
			`none needed unless you go back to Apache RocketMQ; then consume them first, and see them with "peregrine dump moved"`)
	}
}

// checkStart estimates how long a takeover or a start that reads the whole log takes. It assumes
// a cloud's standard volume, since measuring the disk would disturb the running broker.
func (d *doctor) checkStart(survey store.Survey) {
	const (
		check          = "start"
		volume         = "on a volume with 3,000 IOPS and 125 MB/s"
		readsPerSecond = 3000
		bytesPerSecond = 125e6
		// readsPerQueue covers the queue's directory, the searches for its first and last
		// ConsumeQueue entry, and its last record.
		readsPerQueue = 15
	)
	quick := time.Duration(1+survey.Queues*readsPerQueue/readsPerSecond) * time.Second
	full := quick + time.Duration(survey.LogBytes/bytesPerSecond)*time.Second
	if survey.FullScan == "" {
		d.add(check, ok, fmt.Sprintf("after a clean stop of Apache RocketMQ, the first start takes about %v %s", quick, volume), "")
		return
	}
	text := fmt.Sprintf("the next start reads the whole log, which takes up to %v %s, because %v", full, volume, survey.FullScan)
	if full < time.Minute {
		d.add(check, ok, text, "")
		return
	}
	d.add(check, warn, text, `plan for that downtime, or see "Full scan" in docs/internals/recovery.md`)
}

// checkLock sets d.running. Before the first start there is no lock file, so it asks about the
// nearest directory, which shows just as well whether the file system has locks.
func (d *doctor) checkLock(path string) {
	isLocked, _, err := sysio.LockState(d.existing(path))
	d.running = isLocked

	// checkStore has reported a directory that cannot be read.
	if errors.Is(err, sysio.ErrNoLocks) {
		d.add("store", fail, err.Error(), "put the store on a volume with ext4 or XFS; for NFS, start its lock service")
	}
}

// checkDisks checks the partitions of the log and of the queues.
func (d *doctor) checkDisks(fileBytes int64) {
	const check = "disk"
	var seen []sysio.Usage
	logs := d.cfg.WritableLogDirs()
	hasRoom := func(dir string) bool {
		u, err := d.fs.DiskUsage(d.existing(dir))
		reject, _ := store.DiskRoom(d.cfg, u)
		return err == nil && reject >= 0
	}
	for i, dir := range append(slices.Clone(logs), d.cfg.StorePathRootDir) {
		dir = d.existing(dir)
		u, err := d.fs.DiskUsage(dir)
		if err != nil {
			d.add(check, warn, err.Error(), "check the mount; without its usage the broker cannot keep the disk from filling up")
			continue
		}
		if slices.ContainsFunc(seen, func(o sysio.Usage) bool { // the same partition
			return o.Total == u.Total && (i == len(logs) || o.UsedPercent() == u.UsedPercent())
		}) {
			continue
		}
		seen = append(seen, u)
		reject, force := store.DiskRoom(d.cfg, u)
		state := fmt.Sprintf("%s: %d %% used, %s free", dir, u.UsedPercent(), diagnosis.Bytes(u.Usable))
		isFullLogDir := min(reject, force) < 0 && i < len(logs)
		switch low := min(roomBytesMin, u.Total/10); {
		case isFullLogDir && hasRoom(d.cfg.StorePathRootDir) && slices.ContainsFunc(slices.Delete(slices.Clone(logs), i, i+1), hasRoom):
			d.add(check, warn, state+"; new log files go to the other directories", "free some space")
		case reject < 0:
			d.add(check, fail, state+"; sends would be rejected", "free "+diagnosis.Bytes(-reject)+", or raise diskSpaceWarningLevelRatio")
		case force < low && d.cfg.DeletesOwedMessages():
			d.add(check, warn, state+"; unexpired messages would be deleted after "+diagnosis.Bytes(max(force, 0))+" more",
				"free some space, raise diskSpaceCleanForciblyRatio or remove cleanFileForciblyEnable=true")
		case reject < low:
			d.add(check, warn, state+"; sends would be rejected after "+diagnosis.Bytes(reject)+" more", "free some space")
		case i < len(logs) && u.Total > 0 && fileBytes > u.Total/3:
			d.add(check, warn, state+"; a log file takes "+diagnosis.Bytes(fileBytes)+", and retention cannot delete the newest",
				"use a larger disk, or a new store with a smaller mappedFileSizeCommitLog")
		case d.cfg.DeletesUnexpiredFiles() && !d.cfg.DeletesOwedMessages():
			d.add(check, ok, state+"; a full disk deletes consumed messages early, and otherwise rejects sends", "")
		case d.cfg.DeletesOwedMessages():
			d.add(check, ok, state+"; a full disk deletes the oldest messages (cleanFileForciblyEnable=true)", "")
		default:
			d.add(check, ok, state+"; a full disk rejects sends (cleanFileForciblyEnable=false)", "")
		}
		isLogOnRoot := i < len(logs) && isOnRootFileSystem(dir)
		d.checkFileSystem(dir, sysio.Fingerprint(dir).FileSystem, isLogOnRoot)
	}
}

func isOnRootFileSystem(dir string) bool {
	var root, own syscall.Stat_t
	return syscall.Stat("/", &root) == nil && syscall.Stat(dir, &own) == nil && own.Dev == root.Dev
}

// checkFileSystem judges the file system of dir. isLogOnRoot means that dir is for the commit log,
// and is on the same file system as "/", to which package updates and system logs write too.
func (d *doctor) checkFileSystem(dir, kind string, isLogOnRoot bool) {
	const copiesOnWrite = "it is a copy-on-write file system, which needs new blocks to write a page again, " +
		"so a full disk can end the broker with SIGBUS"
	risk := map[string]string{
		"btrfs":     copiesOnWrite,
		"zfs":       copiesOnWrite,
		"tmpfs":     "a reboot loses all messages",
		"overlayfs": "the messages are lost with the container",
		"nfs":       "its locks and mapped files are unreliable after a network failure",
	}[kind]
	switch {
	case risk != "":
		d.add("file system", warn, dir+" is on "+kind+": "+risk, "put the store on a volume with ext4 or XFS")
	case isLogOnRoot:
		d.add("file system", warn, dir+" is on the root file system, where the writes of other programs can delay sends by 100 ms or more",
			"if latency matters, give the store a volume of its own; see docs/operate/install.md")
	case kind != "":
		d.add("file system", ok, dir+" is on "+kind, "")
	}
}

func (d *doctor) checkSync() {
	const check = "sync latency"
	dir := d.probeDir
	if dir == "" && d.report.File != "" {
		d.add(check, skipped, "with -c nothing is written, so syncs are not measured",
			"pass --probe-dir with a directory on the disk of the log")
		return
	} else if dir == "" {
		dir = d.existing(d.cfg.CommitLogDir())
	}
	path := filepath.Join(dir, fmt.Sprintf(".peregrine-doctor-%x", rand.Uint64()))
	times, err := syncprobe.Measure(d.fs, path, syncsMax, syncTimeMax)
	if err != nil {
		d.add(check, fail, err.Error(), "check the directory's permissions, the free space and the kernel's log")
		return
	}
	d.judgeSync(times)
}

// judgeSync takes the times in ascending order.
func (d *doctor) judgeSync(times []time.Duration) {
	const check = "sync latency"
	median, longest := times[len(times)/2], times[len(times)-1]
	detail := fmt.Sprintf("%s; the slowest of %s took %v", syncprobe.Describe(median), plural.Count(len(times), "sync"),
		longest.Round(time.Microsecond))
	switch {
	case longest > stalledSync:
		d.add(check, warn, detail+", so the device stalls", "give the log a device that nothing else writes to")
	case median > syncprobe.Slow && d.cfg.SyncFlushed():
		d.add(check, warn, detail, "use a faster device, or send from more threads, whose messages then share a sync")
	default:
		d.add(check, ok, detail, "")
	}
}
