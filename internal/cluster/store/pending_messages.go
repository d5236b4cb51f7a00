package store

import (
	"cmp"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// pendingMessages buffers replication messages for replicas that do not exist on this node yet.
// Usually a split is about to create the replica. The new replica can then respond to a buffered
// vote request immediately, so the new range elects a leader within a few round trips.
type pendingMessages struct {
	mu     sync.Mutex
	ranges map[base.RangeID]pendingMessage
}

// pendingMessage holds the most recent replication message for a replica that does not exist on
// this node yet.
type pendingMessage struct {
	message *replication.Message // nil if the message had log entries; they are too large to keep, and will be resent
	at      clock.Mono
	since   clock.Mono // when the first message arrived, or a snapshot was last requested
}

const (
	// maxPendingRanges limits the number of ranges in pendingMessages.
	maxPendingRanges = 1024
	// maxGapFactor sets how long messages for a missing replica can pause before the node stops
	// counting the replica as overdue. After a pause of maxGapFactor times the message TTL, the
	// node starts its wait for the replica again.
	//
	// The pause that this allows must be longer than two election timeouts. A candidate that has
	// lost an election can stay silent for that long before it retries.
	maxGapFactor = 4
)

// keep buffers a message for the duration ttl. It returns true if the replica is overdue, which
// means that messages for it have been arriving for longer than ttl. For each range, it returns
// true at most once in each period of ttl.
func (e *pendingMessages) keep(now clock.Mono, m *replication.Message, ttl time.Duration) (overdue bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	last, known := e.ranges[m.Range]
	if !known && len(e.ranges) >= maxPendingRanges {
		for r, old := range e.ranges {
			if old.at.Add(maxGapFactor*ttl) < now {
				delete(e.ranges, r)
			}
		}
		if len(e.ranges) >= maxPendingRanges {
			return false
		}
	}
	if !known || last.at.Add(maxGapFactor*ttl) < now {
		last.since = now
	}
	if overdue = last.since.Add(ttl) < now; overdue {
		last.since = now
	}
	last.message, last.at = m, now
	if len(m.Entries) > 0 {
		last.message = nil
	}
	e.ranges[m.Range] = last
	return overdue
}

// take removes and returns the buffered message for a range. It returns nil if there is none, or if
// it is older than ttl.
func (e *pendingMessages) take(now clock.Mono, r base.RangeID, ttl time.Duration) *replication.Message {
	e.mu.Lock()
	defer e.mu.Unlock()
	last, ok := e.ranges[r]
	delete(e.ranges, r)
	if !ok || last.at.Add(ttl) < now {
		return nil
	}
	return last.message
}

// missingReplica handles a message for a replica that does not exist on this node. A split might be
// about to create the replica, so the node first waits for one election timeout. After that, it
// asks the sender for a snapshot and creates the replica from the snapshot.
//
// There are three reasons why the replica might never appear otherwise:
//   - The replica is damaged.
//   - This node's replica of the parent range caught up from a snapshot, and so never applied the
//     split.
//   - The request to create the range arrived too late.
func (h handlers) missingReplica(m *replication.Message) {
	s := h.store
	if !s.pending.keep(s.opts.Clock.Mono(), m, s.opts.ElectionTimeout()) || s.mayBegin(m.Range, m.To) != nil {
		return
	}
	s.requestSnapshot(m.Node, m.Range, m.To)
}

// mayBegin returns an error if this node has a tombstone for the given replica. Such a replica was
// removed and must not be created again.
func (s *Store) mayBegin(r base.RangeID, id base.ReplicaID) error {
	gone, err := s.opts.Log.HasTombstone(logstore.Tombstone{Range: r, Replica: id})
	if err == nil && gone {
		err = fault.New(fault.Invalid, "replica %d of range %d was permanently removed", id, r).OnRange(r)
	}
	return err
}

// Expect implements snapshots.Store.
func (h snapshotStore) Expect(st *command.State, to base.ReplicaID) error {
	r := st.Descriptor.Range
	if err := h.claimFor(st, to); err != nil {
		return err
	}
	h.spans.release(r)
	return nil
}

func (h snapshotStore) claimFor(st *command.State, id base.ReplicaID) error {
	d := &st.Descriptor
	own, err := h.own(d)
	if err != nil {
		return err
	}
	if own.Replica != id {
		return fault.New(fault.Invalid, "replica %d of range %d does not belong on node %d",
			id, d.Range, h.opts.Node).OnRange(d.Range)
	}
	if err := h.spans.claim(d.Range, d.Span); err != nil {
		return err
	}
	// holding the claim keeps the replica from being removed during this check
	if err := cmp.Or(h.mayBegin(d.Range, id), h.damaged.accepts(d.Range, st.Applied.Index)); err != nil {
		h.spans.release(d.Range)
		return err
	}
	return nil
}

// Begin implements snapshots.Store.
func (h snapshotStore) Begin(st *command.State, id base.ReplicaID, files replica.Installer) {
	if h.Replica(st.Descriptor.Range) != nil || h.claimFor(st, id) != nil {
		files.Abort()
		return
	}
	first := *st
	first.Replica = id
	err := h.prepareLog(first.Descriptor.Range)
	if err == nil {
		err = files.Install(command.EncodeState(nil, &first))
	}
	if err != nil {
		h.opts.Fatal(err) // the disk has failed (S6)
		return
	}
	h.begin(&first, false)
}

// prepareLog creates an empty log for a range. The caller must call it before installing the
// range's state. Otherwise a crash could leave the range with a state but no log, and recovery
// would conclude that the log store was lost.
func (h snapshotStore) prepareLog(r base.RangeID) error {
	log := h.opts.Log.Log(r)
	if log.Exists() {
		return nil
	}
	b := h.opts.Log.NewBatch()
	b.Reset(log, base.LogMark{})
	return b.Commit(true)
}
