package config

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"peregrine/internal/textfile"
)

// People write a properties file as they would write a shell script or YAML: with a comment behind
// the value, with quotes, or with "yes". Apache RocketMQ then keeps its default in silence, which
// may be a weaker guarantee than the line asks for. Here a line for a known key is read as it was
// meant if it can mean only one thing. Otherwise it stops the start.

// namesrvOwnKeys are the keys that only a standalone name server or controller has, by their kind.
var namesrvOwnKeys = []struct {
	names string
	kind  Key
}{
	{"deleteTopicWithBrokerRegistration enableAllTopicList enableTopicList orderMessageEnable returnOrderTopicConfigToBroker",
		Key{Type: "yes/no"}},
	{"scanNotActiveBrokerInterval", Key{Type: "number", Min: 1, Max: 1<<31 - 1}},
	{"controllerType jRaftGroupId jRaftServerId jRaftInitConf jRaftControllerRPCAddr", Key{Type: "text"}},
	{"kvConfigPath", Key{Type: "text", Traits: []Trait{DataKey}}},
}

// spellings has each key that can take effect in some role, and each alias, by its lower-case name.
var spellings = sync.OnceValue(func() map[string]Key {
	keys := map[string]Key{}
	for _, k := range parsedKeys() {
		keys[strings.ToLower(k.Name)] = k
	}
	for _, a := range aliases {
		k := keys[strings.ToLower(a.to)]
		keys[strings.ToLower(a.from)] = Key{Name: a.from, Type: k.Type, Values: k.Values, Traits: k.Traits}
	}
	for _, own := range namesrvOwnKeys {
		for own.kind.Name = range strings.FieldsSeq(own.names) {
			keys[strings.ToLower(own.kind.Name)] = own.kind
		}
	}
	return keys
})

var (
	// wideSpaces replaces the no-break and the full-width space, which text from a web page brings
	// along. They are in UTF-8, and the file has been read as ISO-8859-1.
	wideSpaces = strings.NewReplacer("\u00c2\u00a0", " ", "\u00e3\u0080\u0080", " ")
	// afterText and afterWord match what follows a value. A text may itself contain these signs, as
	// in broker-a#1 or a URL, so there a comment needs a space before it.
	afterText = regexp.MustCompile(`\s(#|//).*`)
	afterWord = regexp.MustCompile(`(#|//|;).*|,$`)
	quoted    = regexp.MustCompile(`^"([^"]*)"$|^'([^']*)'$`)
	// firstWord finds the key in a line that has stray characters around the key. A line that
	// begins like a comment of some other language has no first word.
	firstWord = regexp.MustCompile(`^(?:export |[^\w#;/])*([\w.-]*)`)
	plainKey  = regexp.MustCompile(`^[\w.-]+$`)
)

// readEntries is readProperties for a file that a person has written. It corrects the lines of
// known keys, with a note for each, since Apache RocketMQ would read another value from the file.
func readEntries(text []byte) (entries []entry, notes []string, err error) {
	if at := bytes.IndexByte(text, 0); at >= 0 {
		return nil, nil, fmt.Errorf("%d: the line has a zero byte; save the file as UTF-8, or restore it if it is corrupt",
			textfile.Line(text, at))
	}
	entries, notes, err = readProperties(text)
	for i, e := range entries {
		k, isKnown := spellings()[strings.ToLower(e.key)]
		value := k.meant(trim(e.value))
		swallowed := keyWithin(value)
		// A line like "// listenPort=1" or "export listenPort=1" is left to screenUnknown.
		isSetting := isKnown || (plainKey.MatchString(e.key) && !strings.HasPrefix(value, swallowed))
		switch {
		case swallowed != "" && isSetting:
			return nil, nil, fmt.Errorf(`%d: the setting %s is a part of another value; give each setting its own line, `+
				`and end no path with a single backslash, which joins two lines`, e.line, swallowed)
		case k.Has(NameKey) && quoted.MatchString(value):
			entries[i] = entry{k.Name, value, e.line, k.Name != e.key}
			notes = append(notes, fmt.Sprintf("%d: the quotes are a part of %s, as in Apache, because stored data may have that name",
				e.line, k.Name))
		case !isKnown, k.Name == e.key && value == e.value, k.Name == e.key && value == trim(e.value) && k.Type == "text":
			// Nothing to correct. Apache RocketMQ trims a text, but no number or switch.
		case k.Has(DataKey):
			notes = append(notes, fmt.Sprintf("%d: not read as %s=%s, but as Apache reads it, because stored data may depend on that",
				e.line, k.Name, Redact(k.Name, value)))
		default:
			entries[i] = entry{k.Name, value, e.line, k.Name != e.key}
			notes = append(notes, fmt.Sprintf("%d: read as %s=%s; write the line in this form, or Apache RocketMQ would misread it",
				e.line, k.Name, Redact(k.Name, value)))
		}
	}
	return entries, notes, err
}

// keyWithin returns a known key that stands within a value, before an equals sign, or "".
func keyWithin(value string) string {
	for _, k := range spellings() {
		if _, rest, found := strings.Cut(value, k.Name); found && strings.HasPrefix(trim(rest), "=") {
			return k.Name
		}
	}
	return ""
}

// meant returns a value without the comment behind it and the quotes around it. A secret stays as
// it is, since it may contain any character.
func (k Key) meant(value string) string {
	if secretKey.MatchString(k.Name) {
		return value
	}
	after := afterWord
	if k.Type == "text" && k.Values == nil {
		after = afterText
	}
	value = trim(after.ReplaceAllString(wideSpaces.Replace(value), ""))
	if !k.Has(NameKey) {
		value = quoted.ReplaceAllString(value, "$1$2")
	}
	for _, word := range k.Values {
		if strings.EqualFold(value, word) {
			return word
		}
	}
	if word := switchValue(value); k.isSwitch() && !strings.EqualFold(value, word) { // Apache reads TRUE too
		return word
	}
	return value
}

// switchValue returns "true" or "false" for the usual words for them, and any other text unchanged.
func switchValue(text string) string {
	switch strings.ToLower(text) {
	case "true", "yes", "y", "on", "1":
		return "true"
	case "false", "no", "n", "off", "0":
		return "false"
	}
	return text
}

// screenUnknown deals with an unknown key that must not just be listed as ignored: the key was
// meant to be a known key, or it may be a part of a secret. It reports whether s is such a setting.
func (l *loader) screenUnknown(s Setting) bool {
	meant, isKnown := spellings()[strings.ToLower(firstWord.FindStringSubmatch(s.Key + " " + s.Value)[1])]
	hasValue := strings.Trim(s.Value, "=") != "" // base64 may end in ==
	switch protection := l.resemblesProtection(s); {
	case isKnown && meant.Name == s.Key: // a key of the name server
		return false
	case isKnown && !meant.Has(DataKey):
		// Do not quote the key. After a full-width equals sign, the key includes the value.
		l.errs = append(l.errs, fmt.Errorf("%s: expected %s=VALUE; type the key in this letter case, without quotes, full-width "+
			"signs or no-break spaces", s.Origin, meant.Name))
	case protection != "":
		l.fail(s.withoutValue(), "no such key; did you mean "+protection+"?")
	case s.Origin.Line > 0 && isOwnKey(s.Key) && !hasValue:
		// Do not quote the key. Without an equals sign it has the value, which may be a secret.
		l.errs = append(l.errs, fmt.Errorf("%s: expected KEY=VALUE, with a key from docs/reference/configuration.md", s.Origin))
	case s.Origin.Line == 0, plainKey.MatchString(s.Key) && (isOwnKey(s.Key) || (hasValue && !s.followsSecret)):
		return false
	case s.followsSecret && !hasValue:
		l.errs = append(l.errs, fmt.Errorf("%s: expected KEY=VALUE; if the secret above continues here, join the two lines", s.Origin))
	default:
		l.report.Notes = append(l.report.Notes, s.Origin.String()+": ignored, because the line sets no known key")
	}
	return true
}

// isOwnKey reports whether a key has the prefix of peregrine's own keys.
func isOwnKey(key string) bool { return strings.HasPrefix(strings.ToLower(key), "peregrine.") }

// Apache RocketMQ starts with almost any broker.conf. Such a file starts here too, with a warning,
// if a value is empty, is a number out of range, or is a file size that Apache would not read.
// Values from any other source, and peregrine's own keys, have no such history and are checked
// strictly.

func (s Setting) lenient() bool { return s.Origin.Rank == FromFile && !isOwnKey(s.Key) }

// interpret returns the text to parse for a lenient setting, with a warning if that is not the text
// as written. A value that is unsafe to replace is returned unchanged, and then fails to parse.
func (k Key) interpret(s Setting) (text, warning string) {
	useDefault := func(problem string) (string, string) {
		return k.Default, fmt.Sprintf("%s; using the default %s, as Apache does", problem, k.Default)
	}
	switch isFreeText := k.Type == "text" && k.Values == nil; {
	case s.Value == "" && !isFreeText && k.Default != "true" && (k.Values == nil || !isTLSKey(k.Name)):
		// A template leaves a value empty if its variable is not set. An empty switch whose default
		// is true is an error instead, because Apache would read false. So is an empty TLS mode.
		return useDefault("empty")
	case k.Type == "number" && s.Value != k.Default:
		n, err := strconv.ParseInt(s.Value, 10, 64)
		layout := k.Has(LayoutKey)
		isInRange := k.Min <= n && n <= k.Max
		isMalformed := errors.Is(err, strconv.ErrSyntax)
		switch {
		case isMalformed && k.Has(DataKey), layout && (s.padded || n != int64(int32(n))):
			return useDefault("expected an integer below 2147483648, with nothing behind it")
		case isMalformed || layout || k.Name == "listenPort" || isInRange:
			return s.Value, ""
		case k.Name == "serverChannelMaxIdleTimeSeconds":
			n = k.Max // Apache reads 0 and below as no timeout
		case n < 0 && !k.Clamped:
			return s.Value, "" // -1 often stands for "no limit", which is the opposite of the least value
		}
		n = min(max(n, k.Min), k.Max)
		return fmt.Sprint(n), k.clampWarning(n)
	case k.Name == "flushDiskType" && s.Value == "ASYNC":
		return AsyncFlush, "expected " + k.Expect() + "; using ASYNC_FLUSH, as Apache does"
	case k.Name == "flushDiskType":
		// SYNC stays an error, so that the user learns that Apache has read it as ASYNC_FLUSH.
	case k.Values != nil && slices.Contains(strings.Split(k.Default, "_"), s.Value) && s.Value != k.Default:
		// A word of the default, such as MASTER, asks for no more than the default gives.
		return useDefault("expected " + k.Expect())
	}
	return s.Value, ""
}

func (k Key) clampWarning(n int64) string {
	return fmt.Sprintf("clamped to %d: the range is %d to %d", n, k.Min, k.Max)
}

// reject handles an invalid text value. In a file, an empty value gets the default.
func (l *loader) reject(key string, c *Config, reason string) {
	s := l.setting(key, c)
	// metricCollectorMode=proxy is no mistake. It is in the files that Apache RocketMQ ships.
	if !s.lenient() || (s.Value != "" && key != "metricCollectorMode") {
		l.fail(s, reason)
		return
	}
	k := l.key(key)
	k.set(c, k.Default)
	l.warn(s, fmt.Sprintf("%s; using the default %q", reason, k.Default))
}
