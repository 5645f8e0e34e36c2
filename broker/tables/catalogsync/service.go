package catalogsync

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"

	"peregrine/broker/state/statefile"
	"peregrine/broker/state/statelog"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/deletion"
	"peregrine/internal/catalog"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
)

// Controller is the part of replicas.Manager that a Service needs.
type Controller interface {
	ReadCatalog(context.Context, catalog.Query) (catalog.Page, error)
	ChangeCatalog(context.Context, catalog.Change) error
}

// Options are the dependencies of a Service.
type Options struct {
	Config *config.Live
	// ReadConfFile returns the present content of broker.conf, or nil if it cannot.
	ReadConfFile           func() []byte
	Log                    *statelog.Log
	File                   *statefile.File // catalog.json
	Topics, Groups, Quotas statelog.Definitions
	Access                 *acl.Table // may be nil
	Deletions              *deletion.Service
	// Deleted is called when the queues of a topic are gone.
	Deleted func()
	IntN    func(n int) int // store.Store.IntN
	Logger  *slog.Logger
}

// Service connects one broker to the catalog. Call Open and Connect, then Follow; after an election
// Prepare and Lead; and Stop at the end. A broker without a controller has a nil Service.
type Service struct {
	o          Options
	broker     string
	tables     map[catalog.Kind]statelog.Definitions // has the users only if Access.Manages is true
	controller Controller
	tasks      *loop.Group
	woken      loop.Signal // makes lead run
	hasRead    atomic.Bool // the controllers have responded since the start

	changeMu loop.Mutex // see the package comment; guards the fields up to mu
	leads    bool
	joined   *position // the first position after a join, until it is in the log
	key      sealingKey
	// settings has, by configuration key, the newest item that applies to this broker name. The
	// item may be a removal.
	settings      map[string]catalog.Item
	applied       map[string]setting // by key, the value that applySettings has last handled
	lastRemoval   int64              // the version of the newest removal in items
	deletedTopics []string           // deleted topics whose queues have yet to be deleted

	mu       sync.Mutex // guards the rest; head and items change only under changeMu too
	head     catalog.Page
	items    catalog.Items
	position position
}

// position says how much of the catalog the tables reflect. It is the value of the entries in
// statelog.Catalog, and the content of their file.
type position struct {
	ID    string `json:"id"`
	Since int64  `json:"since"` // catalog.Member.Since
	// WasEmpty means that the tables were empty when the broker name joined. It then also takes the
	// items that the catalog had before.
	WasEmpty bool `json:"wasEmpty,omitempty"`
	// Outside means that, after this position was reached, the store was served by a broker that
	// ran without a controller; see NoteOutside.
	Outside bool `json:"outside,omitempty"`
	// Left is the Version at which the broker name was removed, if it has joined again.
	Left    int64 `json:"left,omitempty"`
	Version int64 `json:"version"`
	// Users is the version up to which users have been applied. It stays behind Version while the
	// broker cannot apply users, for example because access control is off.
	Users int64 `json:"users"`
	// Deleted is the version of the last deletion that was made. Unlike a definition, a deletion
	// must not be applied twice: a send may have created the topic again, and would lose its
	// message.
	Deleted int64  `json:"deleted"`
	Key     []byte `json:"key,omitempty"` // the sealing key, itself sealed with the key in acl.json
	// AutoCreatedGroups means that the broker name has, at some time, created groups on their first
	// use.
	AutoCreatedGroups bool `json:"autoCreatedGroups,omitempty"`
	// Settings has the settings that the broker name has taken from the catalog, by key. They are
	// stored here because broker.conf lacks them, so they would be lost if the controllers were
	// replaced. The map is not changed once it is stored.
	Settings map[string]setting `json:"settings,omitempty"`
}

func (p position) entry() statelog.Entry {
	value, _ := json.Marshal(p)
	return statelog.Entry{Table: statelog.Catalog, Value: value}
}

// Open reads the position, and registers with the state log.
func Open(o Options) (*Service, error) {
	s := &Service{o: o, broker: o.Config.Get().BrokerName, tasks: loop.NewGroup(context.Background()), woken: loop.NewSignal()}
	s.applied = map[string]setting{}
	s.tables = map[catalog.Kind]statelog.Definitions{catalog.Topic: o.Topics, catalog.Group: o.Groups, catalog.Quota: o.Quotas}
	if o.Access.Manages() {
		s.tables[catalog.User] = o.Access
	}
	if _, err := o.File.Load(s.setPosition); err != nil {
		return nil, err
	}
	s.supersedeUsers(false)
	o.File.Touch()
	o.Log.Register(statelog.Catalog, statelog.Table{Apply: s.applyPosition, File: o.File, Save: s.save})
	o.Log.Share(s)
	return s, nil
}

func (s *Service) setPosition(data []byte) error {
	var p position
	if err := json.Unmarshal(data, &p); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.position = p
	return nil
}

func (s *Service) applyPosition(entries []statelog.Entry, _ message.PhyOffset) error {
	last := entries[len(entries)-1]
	if err := s.setPosition(last.Value); err != nil {
		return statelog.Invalid(last, err)
	}
	s.o.File.Touch()
	return nil
}

func (s *Service) save() error {
	return s.o.File.Save(func() []byte {
		p, _ := s.current()
		data, _ := json.MarshalIndent(p, "", "\t")
		return data
	})
}

// current returns the position of the tables. follows says whether that position refers to the
// catalog that was last read. It is false after the controllers were replaced or restored, and
// after this broker name has left the catalog.
func (s *Service) current() (p position, follows bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	p = s.position
	return p, s.isInThisCatalog(p) && !s.hasLeft(p)
}

// Connect gives the Service its client of the controllers. It must precede the first request. s may
// be nil.
func (s *Service) Connect(c Controller) {
	if s != nil {
		s.controller = c
	}
}

// Follow starts to read the catalog. s may be nil.
func (s *Service) Follow() {
	if s != nil {
		s.tasks.Go(s.follow)
		s.tasks.Go(s.lead)
	}
}

// Stop ends the background work. s may be nil.
func (s *Service) Stop() {
	if s != nil {
		s.tasks.Stop()
	}
}

// Prepare gets from the controllers what Lead needs. After an error the broker must not become the
// master yet. The state log must be dispatched.
func (s *Service) Prepare() error {
	if err := s.o.Log.CatchUp(); err != nil {
		return err
	}
	s.changeMu.Lock()
	defer s.changeMu.Unlock()
	ctx, cancel := context.WithTimeout(s.tasks.Context(), promotionWait)
	defer cancel()
	// Ignore the error if this replica has read the catalog before. Its copy is then at most a
	// moment behind. That is no reason to refuse sends when the controllers have failed just after
	// the election.
	if err := s.refresh(ctx); err != nil && !s.hasRead.Load() {
		return err
	}
	// A broker name with tables of its own that has never joined need not join before it serves,
	// since it takes nothing that the catalog has so far. An empty or a returning broker name must
	// join first.
	p, follows := s.current()
	mayJoinLater := !s.isMember() && !s.isEmpty() && !s.hasLeft(p)
	if follows || s.head.ID == "" || mayJoinLater {
		return nil
	}
	ctx, cancel = context.WithTimeout(s.tasks.Context(), joinTimeout)
	defer cancel()
	if err := s.join(ctx); !errors.Is(err, errCannotJoin) {
		return err
	}
	return nil
}

// Lead applies the catalog to the tables of a new master. It waits neither for the controllers nor
// for replicas. That is safe because these records precede, in the log, every record that the
// master then acknowledges to a client.
func (s *Service) Lead() {
	s.changeMu.Lock()
	defer s.changeMu.Unlock()
	s.leads = true
	// Ignore an error, so that a master with a full disk still serves consumers. The background
	// task lead tries again, and logs the error.
	_ = s.apply()
	s.woken.Notify()
}

// lead is the background task that, on a master, applies the catalog after each read.
func (s *Service) lead(ctx context.Context) {
	retry := loop.Backoff{Min: retryMin, Max: retryMax}
	for logged := ""; loop.Wait(ctx, s.woken); {
		err := s.lockAndCatchUp(ctx)
		if err == nil || ctx.Err() != nil {
			logged = ""
			retry.Reset()
			continue
		}
		// Warn only once the pause has reached its maximum. The first attempts fail in every
		// handover, and in a new broker name until its slaves have connected.
		pause := retry.Next()
		if pause == retry.Max && err.Error() != logged {
			logged = err.Error()
			s.o.Logger.Warn("not following the catalog; will retry", "err", err)
		}
		if !errors.Is(err, errCannotJoin) && loop.Sleep(ctx, pause) {
			s.woken.Notify()
		}
	}
}

func (s *Service) lockAndCatchUp(ctx context.Context) error {
	s.changeMu.Lock()
	defer s.changeMu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	return s.catchUp(ctx)
}

// catchUp brings a master's tables up to what has been read. The caller holds changeMu.
func (s *Service) catchUp(ctx context.Context) error {
	if !s.leads {
		return nil
	}
	if _, follows := s.current(); !follows {
		if err := s.join(ctx); err != nil {
			return err
		}
	}
	if err := s.apply(); err != nil {
		return err
	}
	if _, follows := s.current(); !follows {
		return nil
	}
	if err := s.publishKey(ctx); err != nil {
		return err
	}
	return s.confirmRemovals(ctx)
}

// RetainFrom is for store.Store.RetainFrom. It returns 0, which keeps the whole log, while the
// retention time is not known. The catalog may have a longer fileReservedTime than broker.conf, so
// a replica must delete nothing until it has read the catalog. The same holds for a broker name
// that was removed and has not joined again, and for a replica that has no position yet, because
// neither takes settings from the catalog.
func (s *Service) RetainFrom() message.PhyOffset {
	s.mu.Lock()
	defer s.mu.Unlock()
	lacksPosition := s.isMember() && s.position.ID == ""
	if !s.hasRead.Load() || lacksPosition || s.hasLeft(s.position) {
		return 0
	}
	return statelog.Nothing
}

// Topic implements statelog.Sharer.
func (s *Service) Topic(name string) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.items.Get(catalog.Topic.Key(name)).Value
}

// Status returns the broker names as last read. It does not block. s may be nil.
func (s *Service) Status() catalog.Status {
	if s == nil {
		return catalog.Status{}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.head.Status
}
