// Package format1 converts data directories from format 1, which the release of 2026-11-28 wrote,
// to the current format. It reads a node's log store and state store, and writes new stores.
// Package datadir takes care of replacing the old files.
//
// Each node converts its own directory independently, but all nodes must reach consistent results.
// New fields are therefore derived only from data that all nodes share.
//
// Replicas may have applied different numbers of entries. After the conversion, Raft sends
// snapshots to the replicas that are behind.
//
// The conversion discards the logs, so each replica must have applied every write in its log.
// Otherwise a replica could lose entries that it had acknowledged. If that replica then became the
// leader, committed writes would be lost.
package format1

import (
	"cmp"
	"errors"
	"log/slog"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/journal"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Convert converts a data directory from format 1. The old stores are kept in a separate directory.
func Convert(d *datadir.Dir, logger *slog.Logger) error {
	switch damaged, err := d.Corruption(); {
	case err != nil:
		return err
	case damaged != nil:
		return needsOldRelease("data directory %s is marked as corrupt: %s", d.Path(), damaged.Reason)
	}
	logger.Info("converting the data directory to a new format; this needs free space equal to its current size",
		"directory", d.Path(),
		"from", datadir.FirstFormat, "to", datadir.Format)
	began := time.Now()
	// On a full disk, the storage engines retry until space is available.
	full := func() {
		logger.Warn("the conversion is waiting because the disk is full", "remedy", "free space or add a disk")
	}
	err := d.Convert(func(to *datadir.Dir) error { return convert(d, to, full) })
	if err != nil {
		f := fault.As(err)
		return fault.Wrap(f.Kind, err, "cannot convert data directory %s", d.Path()).
			WithRemedy("%s", cmp.Or(f.Remedy, "check the disk and the directory's FORMAT file; if "+
				"the file is correct, restore the directory from a copy"))
	}
	logger.Info("converted the data directory; remove the old one once you no longer need to downgrade", "took",
		time.Since(began).Round(time.Millisecond), "old", d.Former())
	return nil
}

// needsOldRelease returns the error for a data directory that cannot be converted because it is not
// in a clean state. The administrator must either run the old release again and shut it down
// cleanly, or start the node with an empty directory.
func needsOldRelease(format string, args ...any) *fault.Error {
	return fault.New(fault.Invalid, format, args...).
		WithRemedy("if the other nodes already run this version, give this node an empty --data-dir; otherwise " +
			"restart all nodes with the release of 2026-11-28, stop the clients, wait a few seconds, stop the nodes, " +
			"and upgrade again")
}

// storePair holds the engines of a directory's log store and state store.
type storePair struct {
	log   engine.KV
	state engine.Engine
}

func openPair(d *datadir.Dir, full func()) (p storePair, err error) {
	l := pebbleengine.Listener{DiskFull: full}
	if d.Outdated() {
		p.log, err = pebbleengine.Open(d.OldLog(), pebbleengine.Options{WAL: true, Listener: l})
	} else {
		p.log, err = journal.Open(d.Log(), journal.Options{Listener: l})
	}
	if err != nil {
		return p, err
	}
	if p.state, err = pebbleengine.Open(d.State(), pebbleengine.Options{Listener: l}); err != nil {
		return p, errors.Join(err, p.log.Close())
	}
	return p, nil
}

func (p *storePair) close() error { return errors.Join(p.log.Close(), p.state.Close()) }

// convert copies the contents of one data directory to a new one, in the current format.
func convert(from, to *datadir.Dir, full func()) error {
	old, err := openPair(from, full)
	if err != nil {
		return err
	}
	defer old.close()
	fresh, err := openPair(to, full)
	if err != nil {
		return err
	}
	c := converter{old: old, state: fresh.state}
	if c.log, err = logstore.Open(fresh.log); err == nil {
		err = c.run(to)
	}
	if err == nil {
		err = fresh.state.Flush()
	} else if c.batch != nil {
		_ = c.batch.Close()
	}
	return errors.Join(err, fresh.close())
}

type converter struct {
	old     storePair
	log     *logstore.Store
	state   engine.Engine
	cluster base.ClusterID

	batch engine.Batch // uncommitted writes to the new state store
	bytes int          // size of the current batch
}

// batchBytes is the size at which a batch is committed.
const batchBytes = 1 << 20

func (c *converter) set(key, value []byte) error {
	if c.batch == nil {
		c.batch = c.state.NewBatch(false)
	}
	if c.bytes += len(key) + len(value); c.bytes < batchBytes {
		return c.batch.Set(key, value)
	}
	return errors.Join(c.batch.Set(key, value), c.commit())
}

func (c *converter) commit() error {
	if c.batch == nil {
		return nil
	}
	err := c.batch.Commit(false)
	c.batch, c.bytes = nil, 0
	return err
}

func (c *converter) run(to *datadir.Dir) error {
	value, ok, err := c.old.log.Get(nodeKey)
	if err != nil || !ok {
		return err // the node has not joined a cluster, so it has no data
	}
	id, err := decodeIdentity(value)
	if err != nil {
		return err
	}
	c.cluster = id.Bootstrap.Cluster
	replicas, err := c.replicas()
	if err != nil {
		return err
	}
	for _, r := range replicas {
		if err := c.replica(r); err != nil {
			return fault.Wrap(fault.KindOf(err), err, "range %d", r.state.Descriptor.Range)
		}
	}
	if err := c.commit(); err != nil {
		return err
	}
	b := c.log.NewBatch()
	b.SetNode(id.Encode())
	return errors.Join(b.Commit(true), to.SaveInstance(id.Instance), to.SaveIdentity(id.Encode()))
}

// replica is this node's replica of a range in the old stores.
type replica struct {
	state *command.State
	term  uint64 // the term in its Raft hard state
}

// replicas returns the replicas that have a log. It fails if a replica has not applied every write
// in its log.
func (c *converter) replicas() (list []replica, err error) {
	var current *replica
	err = c.old.log.Scan([]byte{keyRange}, []byte{keyRange + 1}, func(key, value []byte) error {
		rec, err := decodeLogRecord(key, value)
		if err != nil {
			return err
		}
		if current == nil || current.state.Descriptor.Range != rec.rangeID {
			list = append(list, replica{})
			current = &list[len(list)-1]
			if current.state, err = c.stateOf(rec.rangeID); err != nil {
				return err
			}
		}
		switch {
		case rec.kind == recordHard:
			current.term = rec.term
		case rec.kind == recordEntry && rec.index > current.state.Applied.Index && rec.writes:
			return needsOldRelease(
				"the log of range %d has a write at index %d, but the applied index is %d: the node was not shut down "+
					"cleanly, or clients were still writing when it stopped",
				rec.rangeID, rec.index, current.state.Applied.Index)
		}
		return nil
	})
	return list, err
}

// stateOf returns the state record of a range. If the replica has never applied an entry, the state
// store has no such record. stateOf then returns the initial state record from the log store.
func (c *converter) stateOf(r base.RangeID) (*command.State, error) {
	value, ok, err := c.old.state.Get(keys.RangeState(r))
	if err == nil && !ok {
		if value, ok, err = c.old.log.Get(initialKey(r)); ok {
			value, err = verifyChecksum(initialKey(r), value)
		}
	}
	if err == nil && !ok {
		err = fault.New(fault.Corrupt, "range %d has a log but no state record", r)
	}
	if err != nil {
		return nil, err
	}
	return decodeState(value, c.cluster)
}

// replica converts one replica. Its new log is empty and starts after the applied index, so no log
// entries need to be converted.
func (c *converter) replica(r replica) error {
	st := r.state
	b := c.log.NewBatch()
	l := c.log.Log(st.Descriptor.Range)
	b.Reset(l, st.Applied)
	// The conversion discards the replica's Raft vote. Increment the term, so that the replica
	// cannot vote twice in the same term.
	b.SetHardState(l, replication.HardState{Term: r.term + 1, Commit: st.Applied.Index})
	if err := b.Commit(true); err != nil {
		return err
	}
	if err := c.versions(st.Descriptor.Span); err != nil {
		return err
	}
	if err := c.partitions(st); err != nil {
		return err
	}
	return c.set(keys.RangeState(st.Descriptor.Range), command.EncodeState(nil, st))
}

// versions copies the MVCC versions in a span to the new state store. Values in the system keyspace
// are catalogue records, so it also converts those to the current format.
func (c *converter) versions(span base.Span) error {
	return c.family(keys.FamilyVersion, span, func(key, logical, _, value []byte) (err error) {
		if keys.KeyspaceSpan(base.SystemKeyspace).ContainsKey(logical) {
			if value, err = decodeRecord(keys.UserKey(logical), value, c.cluster); err != nil {
				return err
			}
		}
		return c.set(key, value)
	})
}

// partitions converts the events and consumer groups of a range.
func (c *converter) partitions(st *command.State) error {
	span := st.Descriptor.Span
	err := c.family(keys.FamilyPartition, span, func(_, logical, _, value []byte) error {
		id, err := keys.DecodePartition(logical)
		if err != nil {
			return err
		}
		next, err := decodeNextSequence(value)
		if err != nil {
			return err
		}
		to := timeline.NewImport(id, next, st.Clock, c.set)
		own := keys.PartitionSpan(id.Topic, id.Partition, id.Partition+1)
		events := c.family(keys.FamilyTimeline, own, func(_, _, suffix, value []byte) error {
			e, err := decodeEvent(suffix, value)
			if err != nil {
				return err
			}
			return to.Event(&e)
		})
		return errors.Join(events, to.Close())
	})
	if err != nil {
		return err
	}
	// Convert the consumer groups in a separate pass. The pass above skips partitions that have
	// never had an event, because they have no partition record. Such partitions can still have
	// group cursors.
	err = c.family(keys.FamilyGroup, span, func(key, _, suffix, value []byte) error {
		g, err := decodeGroup(suffix, value)
		if err != nil {
			return err
		}
		return c.set(key, timeline.EncodeGroup(&g))
	})
	if err != nil {
		return err
	}
	return c.family(keys.FamilyAcked, span, func(key, _, _, value []byte) error { return c.set(key, value) })
}

// family scans one key family of the old state store. It calls fn for each key in the given span.
func (c *converter) family(f keys.Family, span base.Span, fn func(key, logical, suffix, value []byte) error) error {
	lower, upper := keys.FamilySpan(f, span)
	return c.old.state.Scan(lower, upper, func(key, value []byte) error {
		_, logical, suffix, err := keys.Decode(key)
		if err != nil {
			return fault.Wrap(fault.Corrupt, err, "the state store contains a malformed key")
		}
		return fn(key, logical, suffix, value)
	})
}
