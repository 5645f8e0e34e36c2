package config

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// Apache RocketMQ starts with almost any broker.conf, silently keeping the default for a value that
// it cannot parse. Such a file must start here too, so its mistakes are warnings. Values from any
// other source, and peregrine's own keys, have no such history and are checked strictly.

// layoutKeys decide the sizes of files. They must be read exactly as Apache RocketMQ reads them, or
// its directory would not match its own configuration.
var layoutKeys = []string{
	"mappedFileSizeCommitLog", "mappedFileSizeConsumeQueue", "mappedFileSizeConsumeQueueExt", "maxHashSlotNum", "maxIndexNum",
}

// uncommentedKeys are the text keys for which " # ..." can only be meant as a comment.
var uncommentedKeys = []string{
	"brokerName", "brokerClusterName", "brokerIP1", "brokerIP2", "namesrvAddr", "deleteWhen", "messageDelayLevel",
}

func (s Setting) lenient() bool {
	return s.Origin.Rank == FromFile && !strings.HasPrefix(s.Key, "peregrine.")
}

// interpret returns the text to parse for a lenient setting, with a warning if that is not the text
// as written. A value that is unsafe to replace is returned unchanged, and then fails to parse.
func (k Key) interpret(s Setting) (text, warning string) {
	useDefault := func(problem string) (string, string) {
		return k.Default, fmt.Sprintf("%s; using the default %s, as Apache does", problem, k.Default)
	}
	uncommented, _, _ := strings.Cut(s.Value, "#")
	uncommented = trim(uncommented)
	switch {
	case k.Type == "number" && s.Value != k.Default:
		n, err := strconv.ParseInt(s.Value, 10, 64)
		layout := slices.Contains(layoutKeys, k.Name)
		isInRange := k.Min <= n && n <= k.Max
		switch {
		case err != nil && !errors.Is(err, strconv.ErrRange):
			return useDefault("not an integer")
		case layout && (s.padded || n != int64(int32(n))):
			return useDefault("trailing whitespace or too large")
		case layout || k.Name == "listenPort" || isInRange:
			return s.Value, ""
		case k.Name == "serverChannelMaxIdleTimeSeconds":
			n = k.Max // Apache reads 0 and below as no timeout
		}
		n = min(max(n, k.Min), k.Max)
		return fmt.Sprint(n), k.clampWarning(n)
	case k.Values != nil && !slices.Contains(k.Values, s.Value):
		for _, v := range k.Values {
			if strings.EqualFold(uncommented, v) {
				return v, "read as " + v + "; Apache would keep its default"
			}
			if v != k.Default && strings.HasPrefix(strings.ToLower(strings.Trim(s.Value, `"'`)), strings.ToLower(v[:4])) {
				// The value begins like a value other than the default, as SYNC does for
				// SYNC_FLUSH. Return it unchanged, so that it is rejected. Falling back to the
				// default would give a weaker guarantee than the user has asked for.
				return s.Value, ""
			}
		}
		if k.Guard {
			return s.Value, ""
		}
		return useDefault("expected " + k.Expect())
	case slices.Contains(uncommentedKeys, k.Name) && uncommented != s.Value && s.Value[len(uncommented)] <= ' ':
		return uncommented, "read as " + uncommented + "; a comment needs a line of its own"
	}
	return s.Value, ""
}

func (k Key) clampWarning(n int64) string {
	return fmt.Sprintf("clamped to %d: the range is %d to %d", n, k.Min, k.Max)
}

// reject handles an invalid text value that its default can safely replace.
func (l *loader) reject(key string, c *Config, reason string) {
	s := l.setting(key, c)
	if !s.lenient() {
		l.fail(s, reason)
		return
	}
	k := l.key(key)
	k.set(c, k.Default)
	l.warn(s, fmt.Sprintf("%s; using the default %q", reason, k.Default))
}
