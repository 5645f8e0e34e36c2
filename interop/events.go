package interop

import (
	"encoding/json"
	"sync"
)

// Event is one line of a client program's output. Its kind E determines which fields are set; see
// README.md. Queue and Offset are pointers because zero is a valid value for them.
type Event struct {
	Scenario string `json:"s"`
	E        string `json:"e"`

	How       string            `json:"how"`     // sent: sync, async, oneway, batch
	By        string            `json:"by"`      // name of the consumer
	Topic     string            `json:"topic"`   // sent, got
	ID        string            `json:"id"`      // UNIQ_KEY; absent where a client has none
	OffsetID  string            `json:"mid"`     // offset message id
	Queue     *int              `json:"q"`       // sent, got, pulled, search
	Offset    *int64            `json:"o"`       // queue offset; batch: of its first element
	Status    string            `json:"status"`  // sent: send status; pulled: pull status
	SizeBytes int               `json:"n"`       // of the body before compression
	SHA256    string            `json:"sha"`     // of that body
	Tag       string            `json:"tags"`    // sent, got
	Keys      string            `json:"keys"`    // sent, got
	Flag      int               `json:"flag"`    // sent, got
	Props     map[string]string `json:"props"`   // sent, got: user properties
	Born      string            `json:"born"`    // got: HOST:PORT that the broker saw
	StoredMs  int64             `json:"st"`      // got: store timestamp, epoch ms
	SysFlag   int               `json:"sys"`     // got
	Stored    int               `json:"size"`    // got: bytes of the stored record; batch: elements
	Again     int               `json:"again"`   // got: reconsume count
	BornMs    int64             `json:"bt"`      // got: born timestamp, epoch ms
	AtMs      int64             `json:"at"`      // got, finished: the client's clock, epoch ms
	Origin    string            `json:"origin"`  // got: ORIGIN_MESSAGE_ID
	RetryOf   string            `json:"retryOf"` // got: RETRY_TOPIC

	Name      string   `json:"name"`      // value, phase
	Group     string   `json:"group"`     // phase: the group to reset
	Value     int64    `json:"value"`     // value
	When      string   `json:"when"`      // assigned
	Ms        int64    `json:"ms"`        // assigned (-1: it never happened), done
	Queues    []int    `json:"queues"`    // assigned
	Wanted    []string `json:"wanted"`    // subscribed: tags
	Code      int      `json:"code"`      // refused
	Remark    string   `json:"remark"`    // refused
	Limit     int      `json:"limit"`     // refused
	From      int64    `json:"from"`      // pulled: requested offset; finished: when it began
	Next      int64    `json:"next"`      // pulled
	Min       int64    `json:"min"`       // pulled
	Max       int64    `json:"max"`       // pulled
	TimeMs    int64    `json:"t"`         // search, reset phase: requested time, epoch ms
	IDs       int      `json:"ids"`       // batch: ids in the response
	OffsetIDs int      `json:"offsetIds"` // batch: offset ids in the response
	Error     string   `json:"error"`     // failed, retry, client-error
	Out       string   `json:"out"`       // ran
	Expected  int      `json:"expected"`  // missing
	Arrived   int      `json:"arrived"`   // missing
}

// Transcript collects the events of one client process. It is safe for concurrent use.
type Transcript struct {
	mu     sync.Mutex
	events []Event
	noise  []string // other output; old clients print to stdout
	ready  chan struct{}
	once   sync.Once
	// reset, if set, is called when the client requests an offset reset (a phase event with a
	// group).
	reset func(Event)
}

// NewTranscript returns a transcript without any events.
func NewTranscript() *Transcript { return &Transcript{ready: make(chan struct{})} }

// AddLine records one line of the client's stdout.
func (t *Transcript) AddLine(line []byte) {
	var event Event
	if err := json.Unmarshal(line, &event); err != nil || event.E == "" {
		t.mu.Lock()
		t.noise = append(t.noise, string(line))
		t.mu.Unlock()
		return
	}
	t.mu.Lock()
	t.events = append(t.events, event)
	t.mu.Unlock()
	if event.E == "ready" {
		t.once.Do(func() { close(t.ready) })
	}
	if event.E == "phase" && event.Group != "" && t.reset != nil {
		t.reset(event)
	}
}

// Add appends events observed by the harness.
func (t *Transcript) Add(events ...Event) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.events = append(t.events, events...)
}

// Ready is closed at the first "ready" event, when a scenario pauses for a broker restart.
func (t *Transcript) Ready() <-chan struct{} { return t.ready }

// Of returns the events of a scenario in the order in which they were printed.
func (t *Transcript) Of(scenario string) []Event {
	t.mu.Lock()
	defer t.mu.Unlock()
	var some []Event
	for _, event := range t.events {
		if event.Scenario == scenario {
			some = append(some, event)
		}
	}
	return some
}

// Where returns the events that satisfy keep.
func Where(events []Event, keep func(Event) bool) []Event {
	var some []Event
	for _, event := range events {
		if keep(event) {
			some = append(some, event)
		}
	}
	return some
}

// OfKind returns the events of one kind.
func OfKind(events []Event, name string) []Event {
	return Where(events, func(e Event) bool { return e.E == name })
}
