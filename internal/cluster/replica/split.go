package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A split (R2, R4) shrinks this range and writes the new range's initial state, both in one batch.
// The new range's replica then starts on its own worker.
//
// The new range can elect a leader on another node before this leader has applied the split. That
// is safe for reads and writes, because the log orders them: any that come after the split see the
// smaller range. Event deliveries bypass the log, so the two leaders could deliver the same events.
// To prevent that, this leader stops delivering when it appends the split, and resumes after
// applying it.

// split describes the split that the applier is currently applying.
type split struct {
	// right is the ID of the new range, which claimSplit has reserved on this node. It is 0 if no
	// split is being applied.
	right   base.RangeID
	removed bool           // this node's replica of the new range has already been removed
	first   *command.State // initial state of this node's replica of the new range; nil if there will be no replica
}

func isSplit(e base.Entry) bool { return kindOf(e) == command.KindSplit }

// kindOf returns the kind of an entry's command, or 0 if the entry is not a valid command.
func kindOf(e base.Entry) command.Kind {
	if e.Type != base.EntryCommand {
		return 0
	}
	h, err := command.DecodeHeader(e.Data)
	if err != nil {
		return 0
	}
	return h.Kind
}

// claimSplit reserves the ID of the range that a split will create, so that no other operation on
// this node creates that range concurrently. It returns false if another operation holds a
// conflicting reservation.
func (a *applier) claimSplit(e *base.Entry) bool {
	c, err := command.Decode(e.Data)
	if err != nil {
		return true // let the entry proceed; applying it will report this decoding error
	}
	body := c.Body.(*command.Split)
	removed, ok := a.r.env.ClaimSplit(a.r.id, body)
	if ok {
		a.split = split{right: body.Right, removed: removed}
		// Modify a copy of the state, because other goroutines read the descriptor in the original.
		state := *a.r.state
		a.r.state = &state
	}
	return ok
}

// splitOff writes the new range's initial state to the batch that applies the split.
func (a *applier) splitOff(batch engine.Batch, right *base.RangeDescriptor) error {
	if a.split.removed {
		return statestore.DestroyRange(batch, right.Range, right.Span)
	}
	key := keys.RangeState(right.Range)
	record, here, err := batch.Get(key)
	if err != nil {
		return err
	}
	// If the new range already has a state record, this split is being applied again after a crash.
	// Keep the record, because the new range might have made progress since it was created.
	if here {
		a.split.first, err = command.DecodeState(record)
		return err
	}
	if a.split.first, err = a.r.state.Inherit(batch, right); err != nil {
		return err
	}
	return batch.Set(key, command.EncodeState(nil, a.split.first))
}

// endSplit starts the new range's replica. Call it after the batch that applies the split has
// become visible. If this replica leads the parent range, the new replica starts an election
// immediately.
func (a *applier) endSplit(now clock.Mono) {
	r, s := a.r, a.split
	a.split = split{}
	r.env.EndSplit(s.right, s.first, r.status.IsLeader, r.leaseTimers.bequeath())
	r.partitions = partitionsOf(&r.state.Descriptor)
	r.rebuildTxnTable()
	r.leaseTimers.load(r)
	if l := r.leader; l != nil {
		l.firing.pending, l.sweeps.at, l.planner.firstMS = nil, nil, nil
		r.deliverHeld(now)
	}
}

// splitting reports whether this leader has appended a split that it has not applied yet.
func (l *leaderState) splitting() bool {
	return l.r.state.Applied.Index < l.lastSplit
}

// beginSplit records that the leader has appended a split command. It also ends all event delivery
// sessions, just as a change of leader would (E7).
func (l *leaderState) beginSplit(at base.LogMark) {
	l.lastSplit = at.Index
	if l.events != nil {
		l.endDeliveries(fault.New(fault.Unavailable, "range %d is being split", l.r.id).OnRange(l.r.id))
	}
}
