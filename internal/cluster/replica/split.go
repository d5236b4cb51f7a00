package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Splits (R2, R4). One batch narrows this range and writes the first state of the new one. The new
// range's replica then begins on its own worker. From the turn in which the orderer appends a split
// until it applies it, the new range may already have another orderer elsewhere. Reads and writes
// need no care: both have a place in the log, and behind the split they find the new span. Hand-out
// has none, so it stands still.

// split is a split that the applier is applying.
type split struct {
	right   base.RangeID   // claimed on this node; 0: there is no split
	removed bool           // this node's replica of the new range was removed already
	first   *command.State // with which that replica begins; nil: there is none
}

func isSplit(e base.Entry) bool { return kindOf(e) == command.KindSplit }

// kindOf returns the kind of an entry's command; 0 if it has none.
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

// claimSplit reserves the new range on this node. False: something else changes it here now.
func (a *applier) claimSplit(e *base.Entry) bool {
	c, err := command.Decode(e.Data)
	if err != nil {
		return true // the entry does not apply, and that is told then
	}
	body := c.Body.(*command.Split)
	removed, ok := a.r.env.ClaimSplit(a.r.id, body)
	if ok {
		a.split = split{right: body.Right, removed: removed}
		// Others read the published descriptor, which a split must not change.
		state := *a.r.state
		a.r.state = &state
	}
	return ok
}

// splitOff adds the new range to the batch that narrows this one.
func (a *applier) splitOff(batch engine.Batch, right *base.RangeDescriptor) error {
	if a.split.removed {
		return statestore.DestroyRange(batch, right.Range, right.Span)
	}
	key := keys.RangeState(right.Range)
	record, here, err := batch.Get(key)
	if err != nil {
		return err
	}
	if here && !plant.On(plant.SplitOverwrites) { // this is a replay, and the new range has gone on since
		a.split.first, err = command.DecodeState(record)
		return err
	}
	if a.split.first, err = a.r.state.Inherit(batch, right); err != nil {
		return err
	}
	return batch.Set(key, command.EncodeState(nil, a.split.first))
}

// endSplit lets the new range begin, once the batch is visible. It is led from here if this range
// is.
func (a *applier) endSplit(now clock.Mono) {
	r, s := a.r, a.split
	a.split = split{}
	r.env.EndSplit(s.right, s.first, r.status.IsLeader)
	r.partitions = partitionsOf(&r.state.Descriptor)
	if !plant.On(plant.BookUnsplit) {
		r.rebuildTxnTable()
	}
	if l := r.leader; l != nil {
		l.firing.pending, l.sweeps.at = nil, nil
		r.deliverHeld(now)
	}
}

// splitting says whether a split is appended here and not applied yet.
func (l *leaderState) splitting() bool {
	return l.r.state.Applied.Index < l.lastSplit && !plant.On(plant.SplitServed)
}

// beginSplit ends all hand-out, as a change of orderer does (E7).
func (l *leaderState) beginSplit(at base.LogMark) {
	l.lastSplit = at.Index
	if l.events != nil && !plant.On(plant.SplitServed) {
		l.events.EndAll(fault.New(fault.Unavailable, "range %d is being split", l.r.id).OnRange(l.r.id), l.r.emit)
	}
}
