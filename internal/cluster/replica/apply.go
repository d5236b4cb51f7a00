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

// applier applies the committed entries of a replica to the state store, in their order. It parks
// at an entry that this node cannot apply yet, and goes on in a later turn.
type applier struct {
	r          *Replica
	queue      []base.Entry // committed and not applied yet
	split      split        // the one that the present batch applies
	requestLog mvcc.RangeRequestLog

	savesBegun   uint64 // the replica's when it parked at a change of members; 0: it has not
	restoreStart uint64 // the entry with which a restore began that a crash may still undo; 0: there is none
}

func (a *applier) add(committed []base.Entry) {
	if len(a.queue) == 0 {
		a.queue = committed
		return
	}
	a.queue = append(slices.Clip(a.queue), committed...) // the machine owns what lies behind
}

// drop forgets the queue, and what its head waits for.
func (a *applier) drop() { a.queue, a.savesBegun = nil, 0 }

// response is a proposal with its result, given once the batch is visible.
type response struct {
	p      *Proposal
	result command.Result
}

// needsOwnBatch says whether an entry has a batch of its own, because what follows it relies on it.
func needsOwnBatch(e base.Entry) bool {
	kind := kindOf(e)
	return e.Type == base.EntryConfiguration || e.Type == base.EntryProtocolSwitch || kind == command.KindSplit ||
		kind == command.KindLoad
}

// run applies the queue.
func (a *applier) run(now clock.Mono) {
	if a.r.state.Next != 0 {
		a.drop() // it is void
	}
	for len(a.queue) > 0 && !a.r.broken {
		n := slices.IndexFunc(a.queue, needsOwnBatch)
		switch {
		case n < 0:
			n = len(a.queue)
		case n == 0:
			if e := &a.queue[0]; e.Type == base.EntryConfiguration && !a.commitIndexDurable() ||
				isSplit(*e) && !a.claimSplit(e) {
				return // parked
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

// batch evaluates entries in one batch, together with the state record that describes them (S1),
// then answers their proposers.
func (a *applier) batch(now clock.Mono, entries []base.Entry) {
	r, loading := a.r, a.r.state.Restoring()
	batch := r.opts.Engine.NewBatch(true)
	defer batch.Close()
	responses, err := a.applyTo(batch, entries)
	if err != nil {
		r.fatal(err)
		for _, a := range responses {
			a.p.Reject(unknownOutcome(r.id))
		}
		return
	}
	// Publish before answering, so that a client always reads its own write.
	r.publish()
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

// stateRecordCapacity is enough for most state records, in bytes.
const stateRecordCapacity = 256

// applyTo applies entries to a batch and commits it. It returns the proposals among them, also
// with an error.
func (a *applier) applyTo(batch engine.Batch, entries []base.Entry) (responses []response, err error) {
	r := a.r
	for i := range entries {
		e := &entries[i]
		if e.Index != r.state.Applied.Index+1 {
			panic(fmt.Sprintf("invariant violated: range %d applies entry %d after %d",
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
		local := command.Local{Respond: p != nil, RequestLog: a.requestLog, TxnTable: &r.txnTable, Loader: a}
		if l := r.leader; l != nil && l.events != nil {
			local.Effects = &l.effects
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
				"range %d cannot apply entry %d: it is of type %d, which a later version of Almanac wrote and this "+
					"one does not know", r.id, e.Index, e.Type).
				OnRange(r.id).WithRemedy("run that version, or a later one, on this node")
		}
	}
	r.state.Applied = mark
	return nil
}

// Load implements command.Loader. Nobody reads the records yet, so they go around the batch and the
// memtables, and compactions have nothing to merge. They are durable before the state that
// describes them, and after a crash the replica loads them again.
func (a *applier) Load(records []command.Record) error {
	r := a.r
	if a.restoreStart > 0 { // a replay from before that entry would take the range for one in use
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
