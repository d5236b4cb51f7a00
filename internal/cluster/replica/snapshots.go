package replica

import (
	"bytes"
	"fmt"

	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// SnapshotArrived delivers a received snapshot to its replica. It contains the snapshot's
// replication message, the sender's state record, and the snapshot files that are waiting to be
// installed.
type SnapshotArrived struct {
	notice
	Message replication.Message
	State   *command.State
	Files   Installer
}

// SnapshotSent reports whether a snapshot was sent successfully.
type SnapshotSent struct {
	notice
	To base.ReplicaID
	OK bool
}

func (s SnapshotSent) deliver(r *Replica, now clock.Mono) {
	r.snap.sending = false
	r.catchUp.snapshotEnded(now, s.To, s.OK, r.state.Applied.Index)
	r.machine.Notice(now, replication.SnapshotSent{To: s.To, OK: s.OK})
}

// snapshots tracks the replica's outgoing and incoming snapshot.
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
	// At this point, the store contains exactly the entries up to the applied index. The reason is
	// that the worker loop collects outgoing messages before it applies more entries.
	out.Message.Snapshot.Mark = r.state.Applied
	switch to := out.Message.To; {
	case r.catchUp.announceSnapshot(to, r.opts.Log.First()): // the protocol then asks the follower where it stands
		r.machine.Notice(now, replication.SnapshotSent{To: to, OK: true})
	case !r.beginSnapshot(*out):
		r.machine.Notice(now, replication.SnapshotSent{To: to})
	}
}

// beginSnapshot starts to send a snapshot. It returns false if the replica is already sending one,
// or the node lacks the memory for another.
func (r *Replica) beginSnapshot(out replication.Outgoing) bool {
	if r.snap.sending || !r.env.SendSnapshot(out) {
		return false
	}
	r.snap.sending = true
	r.catchUp.snapshotBegan(r, out.Message.To, out.Message.Body == nil)
	return true
}

// Reject implements Item.
func (s *SnapshotArrived) Reject(error) { s.Files.Abort() }

func (s *SnapshotArrived) deliver(r *Replica, now clock.Mono) {
	if s.State.Descriptor.Range != r.id || s.State.Applied != s.Message.Snapshot.Mark {
		r.opts.Logger.Warn("discarding a received snapshot: its range or applied index differs from the one in the "+
			"message that announced it", "range", r.id)
		s.Files.Abort()
		return
	}
	if r.awaitsNeighbour(s) {
		return
	}
	if r.snap.arrived != nil {
		// The replica has already received a snapshot in the current iteration of the worker loop.
		// The replication protocol may have accepted that first snapshot, so its files must be
		// kept. Drop the second snapshot. Its sender will retry.
		s.Files.Abort()
		return
	}
	r.snap.arrived = s
	if err := step(r, now, s.Message); err != nil || !r.machine.Status().Pending {
		r.snap.drop()
	}
}

// install replaces this replica's state with a received snapshot (S2, S3). It ingests the
// snapshot's files and the state record in one atomic, durable step. It then resets the log. The
// reset is written in the same batch as the new entries of the worker iteration t, and precedes
// them.
func (r *Replica) install(now clock.Mono, t *scheduler.Iteration, meta *replication.SnapshotMeta) {
	s := r.snap.arrived
	if s == nil || s.Message.Snapshot.Mark != meta.Mark {
		r.fatal(fmt.Errorf("range %d cannot install the snapshot at %v: the replication protocol accepted the "+
			"snapshot, but its files are not staged on this node",
			r.id, meta.Mark))
		return
	}
	r.snap.arrived = nil
	st := *s.State
	st.Replica = r.state.Replica
	merged := r.extendedBy(&st)
	if err := r.ingest(s.Files, &st, merged); err != nil {
		r.fatal(fmt.Errorf("range %d cannot install a snapshot: %w", r.id, err))
		return
	}
	r.state = &st
	r.applier.drop() // the snapshot supersedes all queued entries
	r.reloadState()
	t.Batch.Reset(r.opts.Log, meta.Mark)
	t.MustSync()
	r.trunc, r.switching = truncation{}, switchState{r: r, durable: st.Next != 0}
	r.catchUp.account(r, 0)
	r.partitions = partitionsOf(&st.Descriptor)
	r.appended.failAmbiguous(meta.Mark.Index, r.id)
	r.appended.rejectOlderTerms(meta.Mark.Term, r.notLeader())
	r.publish() // publish the new state before any waiting read completes
	if merged {
		r.endMerge(now)
	}
	r.opts.Observe.SnapshotInstalled(observe.Snapshot{Range: r.id, Index: meta.Mark.Index, To: r.state.Replica})
}

// ingest stores a snapshot with the state st. If `merged` is set, the snapshot also replaces the
// stopped neighbour.
func (r *Replica) ingest(files Installer, st *command.State, merged bool) error {
	was := r.state.Descriptor.Span
	var remnants []*command.State
	if merged {
		right, err := r.neighbourState()
		if err != nil {
			return err
		}
		was.End, remnants = right.Descriptor.Span.End, append(remnants, right.Remnant())
	}
	if err := files.Install(command.EncodeState(nil, st), remnants...); err != nil {
		return err
	}
	return r.deleteSplitOffData(was, st.Descriptor.Span)
}

// deleteSplitOffData deletes the keys that this replica no longer owns after installing a snapshot.
// Such keys exist if the range was split while this replica lagged behind, so that the snapshot
// covers a narrower span.
//
// The range that the split created does not need these keys. If that range has a replica on this
// node, that replica receives its own snapshot. It cannot start until this replica has published
// its narrower span.
//
// If the node crashes before the next flush, the deleted keys reappear. They waste space but are
// never read: any range that later owns them on this node starts from a snapshot, and installing a
// snapshot first deletes the range's whole span.
func (r *Replica) deleteSplitOffData(was, span base.Span) error {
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
