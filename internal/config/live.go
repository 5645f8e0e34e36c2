package config

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"peregrine/internal/textfile"
)

// Limits on one update: its size in bytes and its number of keys.
const (
	changeMax      = 64 << 10
	changedKeysMax = 256
)

// Live holds a running broker's Config and replaces it atomically. It is safe for concurrent use.
// To read several keys consistently, call Get once.
type Live struct {
	current atomic.Pointer[Config]
	changes atomic.Int64 // since startup
	started *Config
	origins map[string]Origin

	mu       sync.Mutex // serializes changes, including persist and the watchers
	watchers []func(*Config)
}

// NewLive returns a Live that takes ownership of c. origins is Report.Origins and may be nil.
func NewLive(c *Config, origins map[string]Origin) *Live {
	l := &Live{started: c, origins: maps.Clone(origins)}
	l.current.Store(c)
	return l
}

// Get returns the current configuration.
//
// hot: 0 allocs, one atomic load.
func (l *Live) Get() *Config { return l.current.Load() }

// Changes returns the number of updates since startup.
func (l *Live) Changes() int64 { return l.changes.Load() }

// Watch registers f to be called with each new configuration before Change returns. Calls are
// serialized, and f must not call Change. After cancel has returned, f is not called again.
func (l *Live) Watch(f func(*Config)) (cancel func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	i := len(l.watchers)
	l.watchers = append(l.watchers, f)
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		l.watchers[i] = func(*Config) {}
	}
}

// Change describes the update of one key.
type Change struct {
	Key, From, To string
	// Note warns that the value was clamped or will be overridden at the next startup. It may be
	// empty.
	Note string
}

// ParseChange parses the body of UPDATE_BROKER_CONFIG, a properties file. The last value of a key
// wins.
func ParseChange(body []byte) (map[string]string, error) {
	if len(body) > changeMax {
		return nil, fmt.Errorf("the settings to change are %d bytes long, the limit is %d", len(body), changeMax)
	}
	entries, _, err := readEntries(body)
	if err != nil {
		return nil, fmt.Errorf("line %w", err)
	}
	changes := make(map[string]string, len(entries))
	for _, e := range entries {
		changes[e.key] = trim(e.value)
		if len(changes) > changedKeysMax {
			return nil, fmt.Errorf("one request may not change more than %d settings", changedKeysMax)
		}
	}
	return changes, nil
}

// DropIneffective removes from settings the keys that only tune the inner workings of Apache
// RocketMQ, such as its thread pools, and returns a note for each. broker.conf may have those keys,
// so a script that sets them at run time must not fail either. A key whose effect a client would
// miss, such as timerStopDequeue, stays in settings, and Change then rejects it. A key that needs a
// restart is removed only if it has that value already.
func (l *Live) DropIneffective(settings map[string]string) (notes []string) {
	load := newLoader()
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		reason := load.reasons[name]
		switch k, isKnown := KeyNamed(name); {
		case k.Pending == "queue timeouts":
			reason = "a queued request never times out"
		case isKnown && !k.Reload && settings[name] == Redact(name, k.Get(l.Get().InForce())):
			reason = "the value is unchanged"
		}
		if reason != "" && !load.warnOfDifference(brokerDifferences, Setting{Key: name, Value: settings[name]}) {
			notes = append(notes, name+": has no effect here: "+reason)
			delete(settings, name)
		}
	}
	return notes
}

// Change applies all settings or none. The error has one line for each key that is not reloadable
// or has an invalid value. persist is called before the changes take effect.
func (l *Live) Change(settings map[string]string, persist func([]Change)) ([]Change, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	old := l.current.Load()
	next, changes, err := l.changed(old, settings)
	if err != nil {
		return nil, err
	}
	persist(changes)
	l.current.Store(next)
	l.changes.Add(1)
	for _, f := range l.watchers {
		f(next)
	}
	return changes, nil
}

// Check returns the results of Change, and changes nothing.
func (l *Live) Check(settings map[string]string) ([]Change, error) {
	_, changes, err := l.changed(l.Get(), settings)
	return changes, err
}

// Configured returns the value that the next start would give a reloadable key, and whether the
// operator has stated that value. file is the present content of broker.conf. If file is nil or its
// value is invalid, the result is the value of this start. An unknown key has the value "".
func (l *Live) Configured(key string, file []byte) (value string, isStated bool) {
	k, isKnown := KeyNamed(key)
	if !isKnown {
		return "", false
	}
	origin, wasStated := l.origins[key]
	entries, _, err := readEntries(textfile.Decode(file))
	if origin.Rank > FromFile || file == nil || err != nil {
		return k.Get(l.started), wasStated
	}
	value, isStated = k.Get(l.started), wasStated
	if origin.Line > 0 { // the line may have been removed since
		value, isStated = k.Default, false
	}
	for _, e := range entries {
		if name, _ := canonicalName(e.key); name == key {
			value, isStated = trim(e.value), true
		}
	}
	changes, err := l.Check(map[string]string{key: value})
	if err != nil {
		return k.Get(l.started), wasStated
	}
	return changes[0].To, isStated
}

// KeyNamed returns the key with a canonical name, if there is one.
func KeyNamed(name string) (Key, bool) {
	keys := parsedKeys()
	if i := slices.IndexFunc(keys, func(k Key) bool { return k.Name == name }); i >= 0 {
		return keys[i], true
	}
	return Key{}, false
}

// Scope says which brokers should have the same value of a key.
type Scope int

// The scopes.
const (
	ClusterScope Scope = iota
	BrokerScope        // the replicas of one broker name
	NodeScope
)

// ScopeOf takes the canonical name of a key. It also knows those that only Apache RocketMQ can
// change at run time.
func ScopeOf(key string) Scope {
	switch key {
	case "brokerIP1", "brokerIP2", "listenPort", "haListenPort", "haMasterAddress", "brokerId", "brokerRole", "brokerElectionPriority",
		"namesrvAddr", "peregrine.advertise", "peregrine.timerHandOver":
		return NodeScope
	case "brokerPermission", "startAcceptSendRequestTimeStamp":
		return BrokerScope
	}
	if strings.HasPrefix(key, "storePath") {
		return NodeScope
	}
	return ClusterScope
}

// changed validates settings and returns a copy of old with them applied.
func (l *Live) changed(old *Config, settings map[string]string) (*Config, []Change, error) {
	load := newLoader()
	for _, k := range load.keys {
		load.settings[k.Name] = Setting{Key: k.Name, Value: k.Get(old)}
	}
	var errs []error
	values := map[string]string{}
	for _, written := range slices.Sorted(maps.Keys(settings)) {
		name, _ := canonicalName(written)
		k, known := KeyNamed(name)
		switch _, twice := values[name]; {
		case !known:
			errs = append(errs, errors.New(load.whyUnknown(written)))
		case twice:
			errs = append(errs, fmt.Errorf("%s: given twice, in two spellings", name))
		case k.Pending != "":
			errs = append(errs, fmt.Errorf("%s: has no effect yet (not implemented: %s)", name, k.Pending))
		case !k.Reload:
			errs = append(errs, fmt.Errorf("%s: cannot be changed at run time, change broker.conf and restart", name))
		default:
			values[name] = settings[written]
			load.settings[name] = Setting{Key: name, Value: settings[written], Origin: Origin{Rank: FromArgument}}
		}
	}
	built := load.build()
	built.ownHost = old.ownHost
	load.check(built)
	for _, err := range load.errs {
		// The other keys were validated at startup.
		if wrong, ok := errors.AsType[*Error](err); ok {
			if _, mine := values[wrong.Key]; mine {
				errs = append(errs, fmt.Errorf("%s=%s: %s", wrong.Key, shorten(wrong.Value), wrong.Reason))
			}
		}
	}
	if len(errs) > 0 {
		return nil, nil, errors.Join(errs...)
	}
	next := *old
	var changes []Change
	for _, name := range slices.Sorted(maps.Keys(values)) {
		k := load.key(name)
		k.copyTo(&next, built)
		changes = append(changes, Change{Key: name, From: k.Get(old), To: k.Get(&next), Note: l.note(name, load.report.Warnings)})
	}
	if err := next.readvertise(old, load.errs); err != nil {
		return nil, nil, err
	}
	return &next, changes, nil
}

// readvertise makes Advertised follow a change of peregrine.advertise, brokerIP1 or listenPort.
// problems are those that a start with c would have.
func (c *Config) readvertise(old *Config, problems []error) error {
	newHost, newPort := c.BrokerIP1 != old.BrokerIP1, c.ListenPort != old.ListenPort
	newAddress := c.Advertise != old.Advertise
	usesRemotingPort := c.RemotingListenPort != 0 && (c.ListenPort == c.RemotingListenPort || c.ListenPort-2 == c.RemotingListenPort)
	switch {
	case !newHost && !newPort && !newAddress:
		return nil
	case c.EnableControllerMode: // name servers would reject a master at another address than the elected one
		return errors.New("the controller knows this broker by its address; change that in broker.conf and restart")
	case newAddress && (c.Advertise == "" || newHost || newPort):
		return errors.New("peregrine.advertise: expected HOST or HOST:PORT, and no change of brokerIP1 or listenPort with it")
	case newHost && c.BrokerIP1 == "":
		return errors.New("brokerIP1: expected an IP address or a host name")
	case newPort && usesRemotingPort:
		return errors.New("listenPort: the next start would fail, because it conflicts with remotingListenPort")
	case newPort && c.ListenPort == 0:
		return errors.New("listenPort: expected the port at which clients reach this broker")
	}
	if newAddress {
		host, port, _ := splitAdvertise(c.Advertise) // checked with the other settings
		c.Advertised = Address{Host: host, Port: port, IsStated: true, Reason: "set by peregrine.advertise"}
		c.BrokerIP1 = host
	}
	if newHost {
		c.Advertised = Address{Host: c.BrokerIP1, Port: old.Advertised.Port, IsStated: true, Reason: "set by brokerIP1"}
	}
	if !newPort {
		return nil
	}
	c.Advertised.Port = 0
	for _, problem := range problems {
		// If the new listenPort collides with another port, the problem is reported under the other
		// port's key. So search all problems for a port conflict.
		if wrong, ok := errors.AsType[*Error](problem); ok && strings.Contains(wrong.Reason, portConflict) {
			return errors.New("listenPort: the next start would fail, because " + wrong.Reason)
		}
	}
	return nil
}

func (l *Live) note(key string, warnings []Remark) string {
	var notes []string
	for _, w := range warnings {
		if w.Key == key {
			notes = append(notes, w.Text)
		}
	}
	if key == "listenPort" {
		notes = append(notes, "routes name this port from now on, but the broker listens on the old one until its next start")
	}
	if (key == "brokerIP1" || key == "listenPort") && l.Get().Advertise != "" {
		notes = append(notes, "the next start applies peregrine.advertise again")
	}
	if o := l.origins[key]; o.Rank > FromFile {
		notes = append(notes, "the next start reads "+o.String()+" again, which overrides broker.conf")
	}
	return strings.Join(notes, "; ")
}

// whyUnknown returns the error text for a key that has no field.
func (l *loader) whyUnknown(key string) string {
	if reason, ok := l.reasons[key]; ok {
		return key + ": has no effect here: " + reason
	}
	text := shorten(key) + ": no such key"
	if suggestion := suggest(key, slices.Sorted(maps.Keys(l.fields))); suggestion != "" {
		text += "; did you mean " + suggestion + "?"
	}
	return text
}

// shorten sanitizes and truncates client input for use in a remark.
func shorten(text string) string {
	const most = 100
	text = strings.Map(func(r rune) rune {
		if r < ' ' || r > '~' {
			return '?'
		}
		return r
	}, text)
	if len(text) > most {
		return text[:most] + "…"
	}
	return text
}

// EditFile applies changes to the text of a broker.conf and preserves all other bytes. It
// replaces the last entry with a key's canonical name, or appends one. It fails if data cannot be
// parsed. The text is decoded, as ReadConfFile returns it, so a file in UTF-16 is saved as UTF-8.
func EditFile(data []byte, changes []Change) ([]byte, error) {
	spans, err := lastSpans(data)
	if err != nil {
		return nil, err
	}
	var edited []byte
	var added []Change
	from := 0
	var edits []edit
	for _, c := range changes {
		if p, ok := spans[c.Key]; ok {
			edits = append(edits, edit{p, c})
		} else {
			added = append(added, c)
		}
	}
	slices.SortFunc(edits, func(a, b edit) int { return a.begin - b.begin })
	for _, e := range edits {
		edited = append(edited, data[from:e.begin]...)
		edited = append(edited, e.Key+"="+EscapeValue(e.To)...)
		from = e.end
	}
	edited = append(edited, data[from:]...)
	lineEnd := "\n"
	if i := strings.IndexAny(string(data), "\r\n"); i >= 0 && data[i] == '\r' {
		_, n := naturalLine(data)
		lineEnd = "\r\n"[:n]
	}
	if body := bytes.TrimSuffix(bytes.TrimSuffix(edited, []byte("\n")), []byte("\r")); len(added) > 0 && len(edited) > 0 {
		if len(body) == len(edited) {
			edited = append(edited, lineEnd...)
		}
		if continues(body) { // a trailing continuation would absorb the first new entry
			if lineEnd == "\n" && edited[len(edited)-1] == '\r' {
				edited = append(edited, '\n') // CR and the next LF would count as one line ending
			}
			edited = append(edited, lineEnd...)
		}
	}
	for _, c := range added {
		edited = append(edited, c.Key+"="+EscapeValue(c.To)+lineEnd...)
	}
	return edited, nil
}

type edit struct {
	span
	Change
}

// span is the byte range of an entry, excluding its line ending.
type span struct{ begin, end int }

// lastSpans locates the last entry of each key.
func lastSpans(data []byte) (map[string]span, error) {
	entries, _, err := readEntries(data)
	if err != nil {
		return nil, fmt.Errorf("line %w", err)
	}
	begins := []int{0} // of natural lines
	ends := []int{}
	for at := 0; at < len(data); {
		length, terminator := naturalLine(data[at:])
		ends = append(ends, at+length)
		at += length + terminator
		begins = append(begins, at)
	}
	spans := map[string]span{}
	for _, e := range entries {
		last := e.line - 1
		for last < len(ends)-1 && continues(data[begins[last]:ends[last]]) {
			last++
		}
		spans[e.key] = span{begins[e.line-1], ends[last]}
	}
	return spans, nil
}
