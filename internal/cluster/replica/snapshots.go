package replica

import (
	"bytes"
	"fmt"

	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// SnapshotArrived hands a received snapshot to its replica: the replication message
// that announces it, the sender's state record, and the staged files.
type SnapshotArrived struct {
	notice
	Message replication.Message
	State   *command.State
	Files   Installer
}

// SnapshotSent says how sending a snapshot ended.
type SnapshotSent struct {
	notice
	To base.ReplicaID
	OK bool
}

func (s SnapshotSent) deliver(r *Replica, now clock.Mono) {
	r.snap.sending = false
	r.machine.Notice(now, replication.SnapshotSent{To: s.To, OK: s.OK})
}

// snapshots tracks the snapshot under way in either direction.
type snapshots struct {
	sending bool
	arrived *SnapshotArrived
}

func (s *snapshots) drop() {
	if s.arrived != nil {
		s.arrived.Files.Abort()
		s.arrived = nil
	}
}

func (r *Replica) sendSnapshot(now clock.Mono, out *replication.Outgoing) {
	// The store is exactly at the applied mark here, because a turn collects its messages before
	// it applies entries.
	out.Message.Snapshot.Mark = r.state.Applied
	if r.snap.sending || !r.env.SendSnapshot(*out) {
		r.machine.Notice(now, replication.SnapshotSent{To: out.Message.To})
		return
	}
	r.snap.sending = true
}

// Reject implements Item.
func (s *SnapshotArrived) Reject(error) { s.Files.Abort() }

func (s *SnapshotArrived) deliver(r *Replica, now clock.Mono) {
	if s.State.Descriptor.Range != r.id || s.State.Applied != s.Message.Snapshot.Mark {
		r.opts.Logger.Warn("snapshot does not match its announcement", "range", r.id)
		s.Files.Abort()
		return
	}
	if r.snap.arrived != nil {
		// The machine may have taken the one that came earlier in this turn, whose files
		// are then needed. The sender tries again.
		s.Files.Abort()
		return
	}
	r.snap.arrived = s
	if err := step(r, now, s.Message); err != nil || !r.machine.Status().Pending {
		r.snap.drop()
	}
}

// install makes a snapshot this replica's state: the files and the state record in one
// durable ingest, then the log is reset, in the same commit as the turn's entries and
// before them (S2, S3).
func (r *Replica) install(t *scheduler.Iteration, meta *replication.SnapshotMeta) {
	s := r.snap.arrived
	if s == nil || s.Message.Snapshot.Mark != meta.Mark {
		r.fatal(fmt.Errorf("range %d: the machine took a snapshot at %v that is not here", r.id, meta.Mark))
		return
	}
	r.snap.arrived = nil
	st := *s.State
	st.Replica = r.state.Replica
	if err := s.Files.Install(command.EncodeState(nil, &st)); err != nil {
		r.fatal(fmt.Errorf("range %d cannot install a snapshot: %w", r.id, err))
		return
	}
	if err := r.deleteSplitOffData(st.Descriptor.Span); err != nil {
		r.fatal(fmt.Errorf("range %d cannot delete what a split took away: %w", r.id, err))
		return
	}
	r.state = &st
	r.applier.drop() // the snapshot holds all that came before it
	r.applier.requestLog = r.opts.RequestLog.Above(st.LastTimestamp)
	if !plant.On(plant.BookOfBefore) {
		r.rebuildTxnTable()
	}
	t.Batch.Reset(r.opts.Log, meta.Mark)
	t.MustSync()
	r.trunc, r.switching = truncation{}, switchState{r: r, durable: st.Next != 0}
	r.partitions = partitionsOf(&st.Descriptor)
	r.appended.failAmbiguous(meta.Mark.Index, r.id)
	r.appended.rejectOlderTerms(meta.Mark.Term, r.notLeader())
	r.publish() // before any waiting read is told to go on
	r.opts.Observe.SnapshotInstalled(observe.Snapshot{Range: r.id, Index: meta.Mark.Index, To: r.state.Replica})
}

// deleteSplitOffData deletes the data behind the end of the span that a snapshot brought. The snapshot
// holds a split that was not applied here, and the new range's replica, if this node has one,
// begins with a snapshot of its own. It cannot begin before this one is published.
//
// A crash before the next flush brings the data back. Then it takes space, and nobody reads it: a
// range that owns it later begins here with a snapshot, which deletes the whole span first.
func (r *Replica) deleteSplitOffData(span base.Span) error {
	was := r.state.Descriptor.Span
	if len(span.End) == 0 || len(was.End) > 0 && bytes.Compare(span.End, was.End) >= 0 {
		return nil
	}
	batch := r.opts.Engine.NewBatch(false)
	defer batch.Close()
	if err := statestore.DeleteSpan(batch, base.Span{Start: span.End, End: was.End}); err != nil {
		return err
	}
	return batch.Commit(false)
}
