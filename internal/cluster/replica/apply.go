package replica

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// applier applies a replica's committed entries to the state store in log order. A split, a merge
// or a membership change sometimes cannot be applied immediately. The applier then stops at that
// entry, and tries again in a later iteration of the worker loop.
type applier struct {
	r          *Replica
	queue      []base.Entry // committed entries that have not been applied yet
	split      split        // the split that the current batch applies, if any
	requestLog mvcc.RangeRequestLog

	// savesBegun is nonzero while the applier is waiting to apply a membership change. It counts
	// the log writes that the replica had started when the wait began. The applier applies the
	// change once all those writes have completed. See commitIndexDurable.
	savesBegun uint64
	// restoreStart is the index of the log entry that started a restore from a backup. Load resets
	// it to 0 once that entry's effects have been flushed to the state store.
	restoreStart uint64
}

func (a *applier) add(committed []base.Entry) {
	if len(a.queue) == 0 {
		a.queue = committed
		return
	}
	// slices.Clip forces append to allocate a new array. Otherwise append could write into spare
	// capacity that the replication protocol still owns.
	a.queue = append(slices.Clip(a.queue), committed...)
}

// drop discards the queued entries. If the applier was waiting for a log write to complete, it
// stops waiting.
func (a *applier) drop() { a.queue, a.savesBegun = nil, 0 }

// response holds the result of a proposal until the write batch is visible to readers. Only then
// does the proposer receive the result.
type response struct {
	p      *Proposal
	result command.Result
}

// needsOwnBatch reports whether an entry must be applied in a batch of its own, because later
// entries depend on its effects.
func needsOwnBatch(e base.Entry) bool {
	kind := kindOf(e)
	return e.Type == base.EntryConfiguration || e.Type == base.EntryProtocolSwitch || kind == command.KindSplit ||
		kind == command.KindLoad || isMergeCommand(kind)
}

// run applies queued entries until the queue is empty or an entry has to wait.
func (a *applier) run(now clock.Mono) {
	if a.r.state.Next != 0 {
		a.drop() // the log is sealed by a final entry, and later entries are never applied
	}
	for len(a.queue) > 0 && !a.r.broken {
		n := slices.IndexFunc(a.queue, needsOwnBatch)
		switch {
		case n < 0:
			n = len(a.queue)
		case n == 0:
			if e := &a.queue[0]; e.Type == base.EntryConfiguration && !a.commitIndexDurable() ||
				isSplit(*e) && !a.claimSplit(e) || isMergeCommand(kindOf(*e)) && !a.prepareMergeCommand(e) {
				return // retry this entry in a later iteration of the worker loop
			}
			n = 1
		}
		entries := a.queue[:n]
		a.queue = a.queue[n:]
		a.batch(now, entries)
		if a.r.state.Next != 0 {
			a.drop()
			if !a.r.switching.durable {
				a.r.opts.ProtocolSwitcher.Flush(a.r.id)
			}
		}
	}
}

// batch applies log entries in one engine batch, and then responds to their proposers. The same
// batch also writes the range's updated state record (S1).
func (a *applier) batch(now clock.Mono, entries []base.Entry) {
	r, loading, frozen, mergedAt := a.r, a.r.state.Restoring(), a.r.state.Frozen(), a.r.state.MergedAt
	batch := r.opts.Engine.NewBatch(true)
	defer batch.Close()
	r.leaseTimers.now = now
	responses, err := a.applyTo(batch, entries)
	if err != nil {
		r.fatal(err)
		for _, a := range responses {
			a.p.Reject(unknownOutcome(r.id))
		}
		return
	}
	merged := r.state.MergedAt != mergedAt
	if merged {
		r.reloadState()
	}
	// Publish the new state before responding, so that a client always reads its own write.
	r.publish()
	if merged {
		r.endMerge(now)
	} else if frozen && !r.state.Frozen() {
		r.deliverHeld(now)
	}
	if a.split.right != 0 {
		a.endSplit(now)
	}
	switch restoring := r.state.Restoring(); {
	case restoring && !loading:
		a.restoreStart = r.state.Applied.Index
	case loading && !restoring:
		r.restoreFinished(now)
	}
	if l := r.leader; l != nil && l.events != nil {
		l.refineCancelResults()
	}
	for _, a := range responses {
		r.respond(now, a)
	}
	if r.leader != nil {
		r.leader.applied(now)
	}
	r.machine.Applied(r.state.Applied)
}

// stateRecordCapacity is the initial buffer size, in bytes, for encoding a state record. Most
// records fit.
const stateRecordCapacity = 256

// applyTo applies entries to a batch and commits the batch. It returns the results of the entries
// that this replica proposed. On error, it still returns the results collected so far, so that the
// caller can fail their proposals.
func (a *applier) applyTo(batch engine.Batch, entries []base.Entry) (responses []response, err error) {
	r := a.r
	for i := range entries {
		e := &entries[i]
		if e.Index != r.state.Applied.Index+1 {
			panic(fmt.Sprintf(
				"invariant violated: range %d was given log entry %d to apply, but its last applied entry is %d",
				r.id, e.Index, r.state.Applied.Index))
		}
		if err := a.apply(batch, e, &responses); err != nil {
			return responses, err
		}
	}
	err = batch.Set(keys.RangeState(r.id), command.EncodeState(make([]byte, 0, stateRecordCapacity), r.state))
	if err == nil {
		err = batch.Commit(false)
	}
	if err != nil {
		return responses, fmt.Errorf("range %d cannot write its state: %w", r.id, err)
	}
	return responses, nil
}

func (a *applier) apply(batch engine.Batch, e *base.Entry, responses *[]response) error {
	r := a.r
	mark := base.LogMark{Index: e.Index, Term: e.Term}
	var p *Proposal
	if r.appended.upTo(e.Index) {
		p = r.appended.take(mark, r.notLeader)
	}
	if e.Term > r.state.Applied.Term {
		r.appended.rejectOlderTerms(e.Term, r.notLeader())
	}
	switch e.Type {
	case base.EntryCommand:
		local := command.Local{
			Respond: p != nil, RequestLog: a.requestLog, TxnTable: &r.txnTable, Leases: &r.leaseTimers, Loader: a,
			TimeJumps: r.opts.TimeJumps,
		}
		if l := r.leader; l != nil && l.events != nil {
			local.Effects = &l.effects
		}
		if recent := r.changes.recent; recent != nil {
			local.Written = recent
		}
		result, err := command.Apply(batch, r.state, e.Data, local)
		if p != nil {
			*responses = append(*responses, response{p, result})
		}
		if err == nil && result.Split != nil {
			err = a.splitOff(batch, result.Split)
		}
		if err != nil {
			return fmt.Errorf("range %d cannot apply entry %d: %w", r.id, e.Index, err)
		}
	case base.EntryConfiguration:
		result, err := a.changeMembers(e)
		if err != nil {
			return fmt.Errorf("range %d cannot apply entry %d: %w", r.id, e.Index, err)
		}
		if p != nil {
			*responses = append(*responses, response{p, result})
		}
	case base.EntryProtocolSwitch:
		result, err := a.seal(e)
		if err != nil {
			return fmt.Errorf("range %d cannot apply entry %d: %w", r.id, e.Index, err)
		}
		if p != nil {
			*responses = append(*responses, response{p, result})
		}
	default:
		if p != nil {
			p.Reject(r.notLeader())
		}
		if e.Type != base.EntryNoop {
			return fault.New(fault.Unimplemented,
				"range %d cannot apply entry %d: the entry has the unknown type %d, so it was written by a later "+
					"version of Almanac", r.id, e.Index, e.Type).
				OnRange(r.id).WithRemedy("upgrade this node to the version that wrote the entry, or a later one")
		}
	}
	r.state.Applied = mark
	return nil
}

// Load implements command.Loader. It ingests a backup's records directly as SSTables, which spares
// compactions the work of merging them. The records bypass the write batch and the memtables. That
// is safe because the range serves no reads during a restore.
//
// The records reach the disk before the range's applied index does. If the node crashes in between,
// it replays the log entry and ingests the records again.
func (a *applier) Load(records []command.Record) error {
	r := a.r
	// Before ingesting any records, make sure that the start of the restore is on disk. Otherwise,
	// after a crash, the node could reapply the log entry that started the restore. That entry
	// would find the ingested records, and wrongly conclude that the range is already in use.
	if a.restoreStart > 0 {
		durable, err := r.env.DurableApplied(r.id)
		if err == nil && durable < a.restoreStart {
			err = r.opts.Engine.Flush()
		}
		if err != nil {
			return err
		}
		a.restoreStart = 0
	}
	return statestore.Load(r.opts.Engine, r.id, records)
}
