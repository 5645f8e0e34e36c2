package processor

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"peregrine/broker/monitor"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/wire"
)

// runtimeInfo serves GET_BROKER_RUNTIME_INFO (28). Apache's thread pools have no counterpart here
// and are reported as idle.
func (s *service) runtimeInfo(r *Request) wire.Reply {
	now := s.Now()
	c := s.Rates.counters()
	yesterday, today := s.Rates.mornings()
	wrote := s.Store.Wrote()
	info := map[string]string{
		"brokerVersionDesc":               "V5_5_0",
		"brokerVersion":                   number(int64(wire.Version)),
		"stateHistory":                    s.State.History(),
		"peregrineTime":                   number(int64(s.Store.Now())),
		"peregrineSkippedRecords":         number(s.Store.CorruptionCount()),
		"brokerActive":                    strconv.FormatBool(s.Replication.IsMaster()),
		"bootTimestamp":                   number(int64(s.Boot)),
		"runtime":                         upTime(now - s.Boot),
		"startAcceptSendRequestTimeStamp": number(s.Config.Get().StartAcceptSendRequestTimeStamp),

		"putMessageTimesTotal":  number(int64(c.Puts)),
		"putMessageSizeTotal":   number(int64(c.PutBytes)),
		"putMessageFailedTimes": number(int64(c.PutsRejected)),
		"putMessageAverageSize": decimal(float64(c.PutBytes) / max(float64(c.Puts), 1)),
		"putTps":                s.Rates.triple(now, &c, func(c *Counters) uint64 { return c.Puts }),
		"getFoundTps":           s.Rates.triple(now, &c, func(c *Counters) uint64 { return c.GetsFound }),
		"getMissTps":            s.Rates.triple(now, &c, func(c *Counters) uint64 { return c.GetsMissed }),
		"getTotalTps":           s.Rates.triple(now, &c, func(c *Counters) uint64 { return c.GetsFound + c.GetsMissed }),
		"getTransferredTps":     s.Rates.triple(now, &c, func(c *Counters) uint64 { return c.Gets }),

		"msgPutTotalYesterdayMorning": number(int64(yesterday.UserPuts)),
		"msgPutTotalTodayMorning":     number(int64(today.UserPuts)),
		"msgPutTotalTodayNow":         number(int64(c.UserPuts)),
		"msgGetTotalYesterdayMorning": number(int64(yesterday.UserGets)),
		"msgGetTotalTodayMorning":     number(int64(today.UserGets)),
		"msgGetTotalTodayNow":         number(int64(c.UserGets)),

		"commitLogMinOffset":       number(int64(s.Store.MinPhy())),
		"commitLogMaxOffset":       number(int64(wrote)),
		"dispatchBehindBytes":      number(max(int64(s.Store.Confirmed()-s.Engine.Dispatched()), 0)),
		"remainHowManyDataToFlush": byteText(float64(max(int64(wrote-s.Store.Flushed()), 0))),
		"earliestMessageTimeStamp": number(int64(s.Store.OldestStoreTime())),
		"dispatchMaxBuffer":        "0",
		"pageCacheLockTimeMills":   "0",

		"remainTransientStoreBufferNumbs": "2147483647", // the value for "no pool"
		"EndTransactionQueueSize":         "0",
	}
	s.addForSlaves(info)
	for _, pool := range []string{"send", "pull", "litePull", "query", "ack"} {
		info[pool+"ThreadPoolQueueSize"] = "0"
		info[pool+"ThreadPoolQueueHeadWaitTimeMills"] = "0"
	}
	// rocketmq-exporter drops all runtime metrics if one of these is missing.
	for _, key := range []string{"sendThreadPoolQueueCapacity", "pullThreadPoolQueueCapacity", "queryThreadPoolQueueCapacity",
		"getMessageEntireTimeMax"} {
		info[key] = "0"
	}
	info["putMessageDistributeTime"], info["putMessageEntireTimeMax"] = putTimes(s.AppendTimes())
	s.addDelayInfo(info)
	s.addTimerInfo(info, now, &c)
	if s.GRPCAddr != nil {
		info[wire.RuntimeGRPCAddr] = cmp.Or(s.GRPCAddr(), wire.RuntimeGRPCOff)
	}
	s.addDiskInfo(info)
	s.addUnreadQueues(info)
	s.addCPUTime(r, info)
	s.addRequested(r, info)
	s.addFault(info)
	s.addFullLimits(info)
	s.addConflicts(info)
	return success(nil, wire.EncodeBody(wire.KVTable{Table: info}))
}

// addForSlaves adds what only a slave reads; see upstream.Info.
func (s *service) addForSlaves(info map[string]string) {
	info["peregrineSynced"] = number(int64(s.Store.Flushed()))
	if forks := s.Store.Forks(); forks != "" {
		info["peregrineForks"] = forks
	}
	if clocks := s.Store.Clocks().String(); clocks != "" {
		info["peregrineClocks"] = clocks
	}
}

func (s *service) addDelayInfo(info map[string]string) {
	for _, l := range s.Delays.Stats().Levels {
		if l.Next > 0 || l.Max > 0 {
			info["scheduleMessageOffset_"+number(int64(l.Level))] = number(int64(l.Next)) + "," + number(int64(l.Max))
		}
	}
}

// addCPUTime adds the user and system time of the process, for `peregrine bench`. The request must
// have a field of the same name, so that other tools see no new line and simulations stay
// repeatable. It also adds the size of the machine, and the counts of the log's disk.
func (s *service) addCPUTime(r *Request, info map[string]string) {
	const key = "peregrineCpuNanos"
	var used syscall.Rusage
	if _, asked := r.Cmd.GetExt(key); asked && syscall.Getrusage(syscall.RUSAGE_SELF, &used) == nil {
		info[key] = number(used.Utime.Nano() + used.Stime.Nano())
		info["peregrineCores"] = number(int64(sysio.CPUCount()))
		info["peregrineMemoryBytes"] = number(budget.TotalMemory())
		if u, err := s.FS.DiskUsage(s.Store.LogDir()); err == nil {
			info["peregrineUsableBytes"] = number(u.Usable)
		}
		if operations, bytes, err := sysio.DeviceCounts(s.Store.LogDir()); err == nil {
			info["peregrineDiskOperations"] = number(operations)
			info["peregrineDiskBytes"] = number(bytes)
		}
	}
}

// addRequested adds wire.RuntimeSlowed, wire.RuntimeBusyTimes, the release, wire.RuntimeTopicBytes
// and wire.RuntimeOwedByHolder, likewise only on request.
func (s *service) addRequested(r *Request, info map[string]string) {
	if _, asked := r.Cmd.GetExt(wire.RuntimeSlowed); asked && s.Slowed != nil {
		text, _ := json.Marshal(s.Slowed()) // strings and numbers cannot fail
		info[wire.RuntimeSlowed] = string(text)
		text, _ = json.Marshal(s.BusyTimes())
		info[wire.RuntimeBusyTimes] = string(text)
		info["peregrineRelease"] = s.Release
	}
	if _, asked := r.Cmd.GetExt(wire.RuntimeTopicBytes); asked {
		text, _ := json.Marshal(s.Monitor.TopicBytes(time.Second))
		info[wire.RuntimeTopicBytes] = string(text)
	}
	if _, asked := r.Cmd.GetExt(wire.RuntimeOwedByHolder); asked {
		info[wire.RuntimeOwedByHolder] = s.Store.OwedByHolder()
	}
}

// putTimes formats append times like StoreStatsService, and returns the longest in ms. Each counts
// as the lower bound of its bucket, so it may have been up to twice as long.
func putTimes(times stagetime.Times) (distribution, longest string) {
	labels := [...]string{"<=0ms", "0~10ms", "10~50ms", "50~100ms", "100~200ms", "200~500ms", "500ms~1s", "1~2s", "2~3s", "3~4s",
		"4~5s", "5~10s", "10s~"}
	ends := []int64{1, 10, 50, 100, 200, 500, 1000, 2000, 3000, 4000, 5000, 10_000}
	var counts [len(labels)]uint64
	var ms int64
	for i, seconds := range append([]float64{0}, stagetime.Bounds()...) {
		if times.Buckets[i] > 0 {
			ms = int64(seconds * 1000)
			at, _ := slices.BinarySearch(ends, ms+1)
			counts[at] += times.Buckets[i]
		}
	}
	for i, label := range labels {
		// Keep the count within 31 bits, because tools parse it as a 32-bit integer.
		labels[i] = fmt.Sprintf("[%s]:%d", label, counts[i]&math.MaxInt32)
	}
	return strings.Join(labels[:], " "), number(ms)
}

// addFault tells "peregrine health" what otherwise only the HTTP port would, and whether messages
// were lost. A loss has its own key, because "cluster add" waits for a fault to end, and a loss
// does not end by itself.
func (s *service) addFault(info map[string]string) {
	if losses := s.Store.Losses().List(); len(losses) > 0 {
		info["peregrineLosses"] = fmt.Sprintf("messages were lost: %s (line 1 of %d); see docs/reference/store-errors.md, then delete %s",
			losses[0], len(losses), s.Store.Losses().Path)
	}
	if s.Fault == nil {
		return
	}
	if err := s.Fault(); err != nil {
		info["peregrineFault"] = err.Error()
	}
}

// addFullLimits tells "peregrine health" which memory limits act without telling a client.
func (s *service) addFullLimits(info map[string]string) {
	if s.Ledgers == nil {
		return
	}
	if err := s.Ledgers.Check(); err != nil {
		info["peregrineFullLimits"] = strings.ReplaceAll(err.Error(), "\n", "; ")
	}
}

// addConflicts tells "peregrine health" some of the groups whose members subscribe differently.
func (s *service) addConflicts(info map[string]string) {
	const groupsMax = 20
	var groups []string
	for _, c := range s.Clients.Conflicting() {
		if len(groups) < groupsMax && s.Groups.Find(c.Group) != nil {
			groups = append(groups, c.Group)
		}
	}
	if len(groups) > 0 {
		info["peregrineDifferentSubscriptions"] = strings.Join(groups, " ")
	}
}

// addRetention tells slaves what this broker owes. It tells "peregrine health" who holds the log,
// which is urgent if it stops the sends within an hour, and which topics lose messages too early.
func (s *service) addRetention(info map[string]string) {
	info["peregrineOwedFrom"] = number(int64(s.Store.OwedFrom()))
	if h := s.Store.Retention().NotableHold(); h.NeedsAttention() {
		info["peregrineHold"] = monitor.Describe(h)
		info["peregrineHoldIsUrgent"] = strconv.FormatBool(h.StopsSendsIn >= 0 && h.StopsSendsIn < time.Hour)
	}
	if holds := s.groupHolds(); holds != "" {
		info[wire.GroupHoldsKey] = holds
	}
	if topics := s.Store.UnkeptReserveTimes(); len(topics) > 0 {
		info["peregrineUnkeptTopics"] = fmt.Sprintf("the reserve.time of %s is longer than fileReservedTime, and cannot be kept; "+
			"set peregrine.tier to a directory or a bucket, or lower the attribute", strings.Join(topics[:min(len(topics), 20)], ", "))
	}
}

// addUnreadQueues tells "peregrine health" of some topics with messages that no consumer can read.
func (s *service) addUnreadQueues(info map[string]string) {
	const topicsMax = 20
	var names []string
	for _, t := range s.Topics.WithUnreadQueues() {
		config := t.Config()
		isUnread := func(q *store.Queue) bool { return int32(q.ID()) >= config.ReadQueueNums && q.First() < q.Max() }
		if len(names) < topicsMax && slices.ContainsFunc(s.Store.QueuesOf(t.Name()), isUnread) {
			names = append(names, fmt.Sprintf("%s (queues %d to %d)", t.Name(), config.ReadQueueNums, config.WriteQueueNums-1))
		}
	}
	if len(names) > 0 {
		info["peregrineUnreadQueues"] = fmt.Sprintf("no consumer can read the messages of %s, because the topic has fewer read queues "+
			`than write queues; raise them with "peregrine topic update TOPIC --queues NUMBER"`, strings.Join(names, ", "))
	}
}

func (s *service) addDiskInfo(info map[string]string) {
	s.addRetention(info)
	for _, dir := range s.Config.Get().LogDirs() {
		if u, err := s.FS.DiskUsage(dir); err == nil {
			info["commitLogDiskRatio_"+dir] = decimal(float64(u.UsedPercent()) / 100)
		}
	}
	if u, err := s.FS.DiskUsage(s.Store.LogDir()); err == nil {
		info["commitLogDiskRatio"] = decimal(float64(u.UsedPercent()) / 100)
		// "Free" is the free space of the whole device, like Java's File.getFreeSpace.
		info["commitLogDirCapacity"] = "Total : " + byteText(float64(u.Total)) + ", Free : " + byteText(float64(u.Total-u.Used)) + "."
	}
	if u, err := s.FS.DiskUsage(s.Config.Get().StorePathRootDir); err == nil {
		info["consumeQueueDiskRatio"] = decimal(float64(u.UsedPercent()) / 100)
	}
}

func number(n int64) string { return strconv.FormatInt(n, 10) }

// decimal formats a float like Java, always with a decimal point.
func decimal(f float64) string {
	text := strconv.FormatFloat(f, 'f', -1, 64)
	if f == float64(int64(f)) {
		text += ".0"
	}
	return text
}

func upTime(ms message.Millis) string {
	seconds := int64(max(ms, 0)) / 1000
	return fmt.Sprintf("[ %d days, %d hours, %d minutes, %d seconds ]", seconds/86400, seconds/3600%24, seconds/60%60, seconds%60)
}

// byteText is UtilAll's human-readable size: `512 B`, `1.8 KiB`.
func byteText(n float64) string {
	if n < 1024 {
		return fmt.Sprintf("%.0f B", n)
	}
	units := []string{"KiB", "MiB", "GiB", "TiB", "PiB", "EiB"}
	i := -1
	for n >= 1024 && i < len(units)-1 {
		n /= 1024
		i++
	}
	return fmt.Sprintf("%.1f %s", n, units[i])
}

// resetMasterFlushOffset serves RESET_MASTER_FLUSH_OFFSET (908). The offset is a slave's record of
// its master's progress. As in Apache RocketMQ, a master has none and succeeds.
func (s *service) resetMasterFlushOffset(*Request) wire.Reply { return success(nil, nil) }
