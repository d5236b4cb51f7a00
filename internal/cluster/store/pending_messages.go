package store

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// pendingMessages keeps what other replicas say to those that are not here yet. Mostly a split makes such a
// replica a moment later. It then answers the request for its vote at once, so that the new range
// has a leader within round trips.
type pendingMessages struct {
	mu     sync.Mutex
	ranges map[base.RangeID]pendingMessage
}

// pendingMessage is the last message for a range.
type pendingMessage struct {
	message *replication.Message // nil if it had entries, which take memory and come again
	at      clock.Mono
	since   clock.Mono // when the first one came, or when the node last asked for a snapshot
}

const (
	// maxPendingRanges bounds the ranges in early.
	maxPendingRanges = 1024
	// maxGapFactor is how many times as long as a message counts the next one may take. Those who stand
	// for election in vain ask again after up to two election timeouts.
	maxGapFactor = 4
)

// keep keeps a message for so long. It returns true if messages have come for longer than that.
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

// take returns the message for a range that came within the time long; nil if there is none.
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

// missingReplica takes a message for a replica that is not here. If no split makes it soon, the range
// lacks a replica: the split was part of a snapshot, or the order to create the range came too
// late. Then the node asks the sender for a snapshot, from which the replica begins.
func (h handlers) missingReplica(m *replication.Message) {
	s := h.store
	if !s.pending.keep(s.opts.Clock.Mono(), m, s.opts.ElectionTimeout()) || s.mayBegin(m.Range, m.To) != nil {
		return
	}
	req := wire.SnapshotRequest{Replica: m.To, Instance: s.opts.Instance}
	s.opts.Peers.Call(m.Node, wire.MethodSnapshotRequest, m.Range, req.Append(nil), s.opts.ElectionTimeout(),
		func([]byte, error) {})
}

// mayBegin returns why a replica that is not here may not begin here; nil if it may.
func (s *Store) mayBegin(r base.RangeID, id base.ReplicaID) error {
	gone, err := s.opts.Log.HasTombstone(logstore.Tombstone{Range: r, Replica: id})
	if err == nil && gone {
		err = fault.New(fault.Invalid, "replica %d of range %d was removed for good", id, r).OnRange(r)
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
	if err := h.mayBegin(d.Range, id); err != nil { // asked once no removal is under way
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
		h.opts.Fatal(err) // the disk failed (S6)
		return
	}
	h.begin(&first, false)
}

// prepareLog makes the log of a claimed range exist before its state does. A state without a log
// would mean after a crash that the log store was lost.
func (h snapshotStore) prepareLog(r base.RangeID) error {
	log := h.opts.Log.Log(r)
	if log.Exists() {
		return nil
	}
	b := h.opts.Log.NewBatch()
	b.Reset(log, base.LogMark{})
	return b.Commit(true)
}
