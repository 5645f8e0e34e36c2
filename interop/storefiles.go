//go:build integration

package interop

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strconv"
	"time"
)

const (
	// interchangeSegment is small enough for each phase to fill several segments.
	interchangeSegment = 1 << 20
	// InterchangeBodyMax is the largest message body, in bytes, that InterchangeSettings allow.
	InterchangeBodyMax = 512 << 10
)

// InterchangeSettings returns the settings for both brokers. Queue and index files are small so
// that they roll over, and retention and transaction checks never trigger.
func InterchangeSettings(more map[string]string) map[string]string {
	all := map[string]string{"mappedFileSizeCommitLog": strconv.Itoa(interchangeSegment), "mappedFileSizeConsumeQueue": "1000",
		"maxMessageSize": strconv.Itoa(InterchangeBodyMax),
		"maxHashSlotNum": "200", "maxIndexNum": "250", "fileReservedTime": "720", "cleanFileForciblyEnable": "false",
		// Without messageIndexSafe, Apache loses the keys of its newest index file in a crash.
		"messageIndexSafe": "true", "transactionTimeOut": "3600000", "transactionCheckInterval": "3600000"}
	maps.Copy(all, more)
	return all
}

// PersistMax is twice the time to the second write of consumer offsets (10 s after startup, then
// every 5 s).
const PersistMax = 30 * time.Second

// AwaitPersisted polls config/consumerOffset.json, which both brokers write in the same form, until
// the committed offsets of a "topic@group" add up to total.
func AwaitPersisted(storeDir, key string, total int64) error {
	file := filepath.Join(storeDir, "config", "consumerOffset.json")
	deadline := time.Now().Add(PersistMax)
	for {
		sum, err := persisted(file, key)
		if err == nil && sum == total {
			return nil
		}
		if time.Now().After(deadline) {
			return &os.PathError{Op: "waiting for offsets in", Path: file, Err: os.ErrDeadlineExceeded}
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func persisted(file, key string) (sum int64, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return 0, err
	}
	var table struct {
		OffsetTable map[string]map[string]int64 `json:"offsetTable"`
	}
	if err := UnmarshalFastjson(text, &table); err != nil {
		return 0, err
	}
	for _, offset := range table.OffsetTable[key] {
		sum += offset
	}
	return sum, nil
}

// IndexMax limits the wait for the index after startup.
const IndexMax = time.Minute

// QuickTransactions shortens the transaction timers. The short op interval keeps Apache from
// checking transactions that have already ended.
func QuickTransactions(s BrokerConfig) BrokerConfig {
	values := map[string]string{"transactionTimeOut": "3000", "transactionCheckInterval": "2000", "transactionOpBatchInterval": "200"}
	maps.Copy(values, s.Values)
	return BrokerConfig{s.Name, values}
}

// AgeLog backdates the segments that end at or before keep, so that they expire. The broker must be
// stopped.
func AgeLog(storeDir string, keep, fileBytes int64) error {
	files, err := filepath.Glob(filepath.Join(storeDir, "commitlog", "*"))
	if err != nil {
		return err
	}
	aged, old := 0, time.Now().Add(-3*time.Hour)
	for _, file := range files {
		begin, err := strconv.ParseInt(filepath.Base(file), 10, 64)
		if err != nil || begin+fileBytes > keep {
			continue
		}
		if err := os.Chtimes(file, old, old); err != nil {
			return err
		}
		aged++
	}
	if aged == 0 {
		return fmt.Errorf("no file of %v ends before %d", files, keep)
	}
	return nil
}
