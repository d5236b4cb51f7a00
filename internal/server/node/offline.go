package node

import (
	"log/slog"
	"os"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/server/format1"
)

// Stores are the open stores of a data directory on which no node runs.
type Stores struct {
	Cluster base.ClusterID // zero if the directory's node has never joined a cluster
	Log     *logstore.Store
	State   engine.Engine
	LogLost error // if not nil, Log is empty, and this is the corruption of the original

	stores *stores
}

// OpenCopy opens the stores in a disposable copy of a data directory, and converts them from older
// formats. It deletes a corrupt log store, and fails if the state store is corrupt.
//
// The callback `failed` receives the errors of background writes, such as a full disk. After such
// an error, any call to the stores may block forever.
func OpenCopy(path string, memory int64, failed func(error)) (_ *Stores, err error) {
	logger := slog.New(slog.DiscardHandler)
	report := func(err error) {
		if fault.KindOf(err) != fault.Corrupt { // a read of the corrupt data reports it too
			failed(err)
		}
	}
	s := &stores{
		self: bootstrap.NewSelf(base.NodeDescriptor{}, logger), memory: divideBudget(memory), logger: logger,
		listener: observe.Join(observe.Listener{FlushFailed: func(e observe.StoreError) { report(e.Err) }}),
		fail:     report,
		// Only reads may find corruption in the state store, so that it costs only their ranges.
		adjust: func(store string, o *pebbleengine.Options) {
			if store == "state" {
				o.Repair, o.KeepUnlisted, o.Listener.Corruption = true, false, nil
			}
		},
	}
	if s.dir, err = datadir.Open(path); err == nil && s.dir.Outdated() {
		err = format1.Convert(s.dir, logger)
	}
	open := &Stores{stores: s}
	var id *bootstrap.Identity
	if err == nil {
		if err = s.openEngines(); fault.KindOf(err) != fault.Corrupt {
			id = s.self.Identity()
		} else if id = s.openWithoutLog(); id != nil {
			open.LogLost, err = err, nil
		}
	}
	if err != nil {
		_ = s.close()
		return nil, err
	}
	if open.Log, open.State = s.log, s.states; id != nil {
		open.Cluster = id.Bootstrap.Cluster
	}
	return open, nil
}

// openWithoutLog replaces the log store with an empty one, and opens the stores again. It returns
// the node's identity, or nil if that did not help.
func (s *stores) openWithoutLog() *bootstrap.Identity {
	_ = s.closeEngines() // the corruption is already known
	s.self = nil
	id, err := bootstrap.SavedIdentity(s.dir)
	if err != nil || os.RemoveAll(s.dir.Log()) != nil || s.openEngines() != nil {
		return nil
	}
	return id
}

// Close closes the stores and unlocks their directory.
func (s *Stores) Close() error { return s.stores.close() }
