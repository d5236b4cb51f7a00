package node

import (
	"cmp"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/journal"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
)

// stores holds the data directory and its two stores, the log store and the state store. Neither
// store is usable without the other. The methods in repair.go handle corruption.
type stores struct {
	dir    *datadir.Dir
	cache  *pebbleengine.Cache // block cache of the state store
	logs   engine.KV
	states engine.Engine
	log    *logstore.Store // the log store, which keeps its data in the engine `logs`

	self     *bootstrap.Self // loaded from the log store when it is opened, unless it is nil
	memory   *memory
	adjust   func(store string, o *pebbleengine.Options) // Options.Storage; may be nil
	logger   *slog.Logger
	listener *observe.Listener
	fail     func(error)                    // reports a fatal error
	dial     func() (bootstrap.Dial, error) // prepares connections to other nodes

	loaded       atomic.Bool               // load has returned; until then, only its goroutine may use the stores
	stalledSince atomic.Pointer[time.Time] // nil unless the state store is delaying writes

	mu sync.Mutex
	// corruption is the first corruption that a store has reported since it was opened. From
	// openEngines until endOpening, it does not stop the node, because they return it instead.
	opening    bool
	corruption error
}

// openEngines opens both stores and loads the node's identity. It also fails if a background
// operation of a store reports corruption while openEngines is running.
func (s *stores) openEngines() (err error) {
	s.mu.Lock()
	s.opening, s.corruption = true, nil
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		err = cmp.Or(err, s.corruption)
	}()
	if err := s.openLog(); err != nil {
		return err
	}
	s.cache = pebbleengine.NewCache(s.memory.cache)
	o := s.options("state")
	o.Cache, o.MemtableBytes, o.Memtables = s.cache, s.memory.memtables.bytes, s.memory.memtables.count
	o.Clock = clock.NewSystem()
	if s.states, err = pebbleengine.Open(s.dir.State(), o); err != nil {
		return err
	}
	if s.self != nil {
		err = s.self.Load(s.log, s.dir)
	}
	return unreadable(s.dir.Log(), err)
}

// endOpening makes any later corruption stop the node, unless it returns an earlier one. The node
// calls it once it has loaded its replicas.
func (s *stores) endOpening() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.opening = s.corruption != nil
	return s.corruption
}

func (s *stores) openLog() (err error) {
	if err := s.upgradeLog(); err != nil {
		return err
	}
	if s.logs, err = journal.Open(s.dir.Log(), s.journalOptions()); err != nil {
		return err
	}
	s.log, err = logstore.Open(s.logs)
	return unreadable(s.dir.Log(), err)
}

// options returns the engine options that both stores share. store is "log" or "state".
func (s *stores) options(store string) pebbleengine.Options {
	o := pebbleengine.Options{Logger: s.logger, Fatal: s.fail, KeepUnlisted: store == "state"}
	o.Listener = pebbleengine.Listener{
		WriteStall: func(now bool, reason string) {
			s.noteStall(now)
			s.listener.WriteStall(observe.Stall{Store: store, Stalled: now, Reason: reason})
		},
		DiskSlow: func(path, op string, took time.Duration) {
			s.listener.DiskSlow(observe.SlowOperation{Store: store, Path: path, Operation: op, Took: took})
		},
		DiskFull: func() {
			s.releaseBallast()
			s.listener.DiskFull(store)
		},
		BackgroundError: func(err error) { s.listener.FlushFailed(observe.StoreError{Store: store, Err: err}) },
		Corruption:      func(err error) { s.onCorruption(store, err) },
		Flushed:         func() { s.listener.Flushed(store) },
		IDFilterResized: func(bytes int64) { s.memory.idFilter.Store(bytes) },
	}
	if s.adjust != nil {
		s.adjust(store, &o)
	}
	return o
}

// journalOptions returns the options of the log store.
func (s *stores) journalOptions() journal.Options {
	o := s.options("log")
	return journal.Options{FS: o.FS, Fatal: o.Fatal, Listener: o.Listener}
}

// unreadable wraps an error from reading a store at startup. It adds the store's directory and a
// suggested remedy. It returns nil if err is nil.
func unreadable(dir string, err error) error {
	if err == nil {
		return nil
	}
	f := fault.As(err)
	remedy := "check the disk, and start the node again"
	if f.Kind == fault.Corrupt {
		remedy = "check the disk, and restore the store from a copy"
	}
	return fault.Wrap(f.Kind, err, "cannot read the store in %s", dir).WithRemedy("%s", cmp.Or(f.Remedy, remedy))
}

// dropUnlisted frees the space of the files that the state store does not list. The caller must
// have checked that the store matches the log.
func (s *stores) dropUnlisted() {
	if err := s.states.(*pebbleengine.Pebble).DropUnlisted(); err != nil {
		s.logger.Warn("cannot delete obsolete files of the state store", "err", err)
	}
}

// closeEngines closes both stores; the data directory stays locked.
func (s *stores) closeEngines() error {
	var errs []error
	if s.states != nil {
		errs = append(errs, s.states.Close())
		s.states = nil
	}
	if s.logs != nil {
		errs = append(errs, s.logs.Close())
		s.logs = nil
	}
	if s.cache != nil {
		s.cache.Unref()
		s.cache = nil
	}
	return errors.Join(errs...)
}

// close closes the stores and the data directory.
func (s *stores) close() error {
	err := s.closeEngines()
	if s.dir != nil {
		err = errors.Join(err, s.dir.Close())
	}
	return err
}
