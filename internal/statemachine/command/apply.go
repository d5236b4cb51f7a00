package command

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// application holds the arguments of a kind's apply.
type application struct {
	Header // the command's
	Local
	view  storage.View
	state *State      // with the clock as this command raised it
	spans []base.Span // that the command may read or write, if the range has locks; else nil
}

// commit says how the command's writes of keys are done.
func (a *application) commit() mvcc.Commit {
	st := a.state
	return mvcc.Commit{
		At:             a.Timestamp,
		GCThreshold:    max(st.GCThreshold, st.Gaps.End()),
		Respond:        a.Respond,
		Live:           &st.Live,
		Old:            &st.Old,
		RequestLog:     a.RequestLog,
		RequestAttempt: a.RequestAttempt,
		Touches:        a.spans,
		Closed:         st.Closing,
	}
}

// Local is what the replica that applies a command wants, and what it knows. It does not change the
// state.
type Local struct {
	Respond    bool                 // a client waits for the result
	Effects    *Effects             // Apply adds the command's effects; nil: they are not wanted
	RequestLog mvcc.RangeRequestLog // what is known of tries of the range's requests
	TxnTable   *twophase.TxnTable   // Apply keeps it up to date; nil: the replica has none
	Loader     Loader               // nil: records of a backup go through the view
}

// Loader stores records of a backup, which are in the order of their keys, beside the view that a
// command is applied to.
type Loader interface{ Load([]Record) error }

// Apply applies one command to a range: to its keys and events through v, and to st.
// The caller sets st.Applied. Without l.Answer, Apply skips reads that only a client needs,
// and the result lacks them; the state is the same to the byte.
//
// A command that is fenced off (wrong range, no stamp, a stamp at or below the last)
// changes nothing. One whose body is refused changes the clock and the last stamp only.
// Both yield Result.Refusal. After an error v and st are to be dropped and the replica
// must stop: its storage failed, the command is corrupt, or, with kind Unimplemented, a
// later version wrote it, and going on without it would let the replicas differ (K10).
func Apply(v storage.View, st *State, env []byte, l Local) (Result, error) {
	c, err := Decode(env)
	if err != nil {
		return Result{}, err
	}
	if f := fence(st, c); f != nil {
		return reject(st, f), nil
	}
	k := c.Kind.row()
	if st.Restoring() && !k.loads && !plant.On(plant.OpenedEarly) {
		return reject(st, RestoringError(st.Descriptor.Range)), nil
	}
	if k.raisesClock {
		st.Clock = max(st.Clock, c.Timestamp, c.Time)
	}
	if k.needsTimestamp {
		st.LastTimestamp = c.Timestamp
	}
	a := application{Header: c.Header, Local: l, view: v, state: st}
	if st.Locks > 0 {
		a.spans = slices.Concat(c.Reads, c.Writes)
	}
	res, err := k.apply(a, c.Body)
	if err != nil {
		if !isRejection(fault.KindOf(err)) {
			return Result{}, err
		}
		return reject(st, fault.As(err)), nil
	}
	if res.Rejection != nil {
		return reject(st, res.Rejection), nil
	}
	res.Timestamp, res.Clock = cmp.Or(res.Timestamp, c.Timestamp), st.Clock
	return res, nil
}

func reject(st *State, f *fault.Error) Result {
	own := *f // a fault may be shared
	return Result{Rejection: own.OnRange(st.Descriptor.Range), Clock: st.Clock}
}

// fence returns why a command may have no effect at all; nil if it may.
func fence(st *State, c *Command) *fault.Error {
	if c.Timestamp > base.MaxTimestamp || c.Time > base.MaxTimestamp {
		return fault.New(fault.Invalid, "a command's stamp or time is above the highest timestamp")
	}
	if f := checkSpan(&st.Descriptor, c); f != nil && !plant.On(plant.SpanUnchecked) {
		return f
	}
	switch {
	case c.Timed && c.Time == 0 && !plant.On(plant.ClockStands):
		return fault.New(fault.Invalid, "a command of kind %v got no time from its orderer", c.Kind)
	case !c.Kind.NeedsTimestamp():
		if c.Timestamp != 0 {
			return fault.New(fault.Invalid, "a command of kind %v has a stamp, which this kind does not carry", c.Kind)
		}
		if c.Kind == KindCancel { // it has no stamp, and the range's clock removes the records of old requests
			return expired(c.Request, st.Clock)
		}
	case c.Timestamp == 0:
		return fault.New(fault.Invalid, "a command of kind %v has no stamp", c.Kind)
	case c.Timestamp <= st.LastTimestamp && !plant.On(plant.ApplyUnchecked):
		return fault.New(fault.Restamp, "stamp %d is not above the range's last, %d",
			uint64(c.Timestamp), uint64(st.LastTimestamp))
	}
	return checkRequestTime(c.Request, c.Timestamp)
}

// checkSpan returns why a command is not for the span that the range has now; nil if it is.
func checkSpan(r *base.RangeDescriptor, c *Command) *fault.Error {
	if c.SpanEpoch != r.SpanEpoch && (c.SpanEpoch != 0 || !c.Kind.row().internal) {
		return fault.New(fault.WrongRange, "range %d is at span epoch %d, the command at %d",
			r.Range, r.SpanEpoch, c.SpanEpoch)
	}
	for _, list := range [2][]base.Span{c.Reads, c.Writes} {
		for _, s := range list {
			if !r.Span.Contains(s) {
				return fault.New(fault.WrongRange, "range %d does not own all that the command touches", r.Range)
			}
		}
	}
	return nil
}

// isRejection says whether a fault of this kind from a body means that the body was
// refused without effect. The others speak of this replica alone.
func isRejection(k fault.Kind) bool {
	switch k {
	case fault.Invalid, fault.NotFound, fault.AlreadyExists, fault.CompareFailed, fault.Conflict, fault.TooLarge,
		fault.ItemRefused,
		fault.WrongRange, fault.Locked, fault.Busy, fault.Compacted, fault.FutureRevision,
		fault.Unimplemented:
		return true
	}
	return false
}
