package command

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// application holds the arguments for applying one command. Each command kind has an apply function
// that takes this struct.
type application struct {
	Header
	Local
	view  storage.View
	state *State      // the range's state; its Clock has already been advanced for this command
	spans []base.Span // the spans that the command may touch; nil if the range has no locks
}

// commit returns the parameters that package mvcc needs to commit the command's writes.
func (a *application) commit() mvcc.Commit {
	st := a.state
	return mvcc.Commit{
		At:             a.Timestamp,
		GCThreshold:    max(st.GCThreshold, st.Gaps.End()),
		Respond:        a.Respond,
		Live:           &st.Live,
		Old:            &st.Old,
		RequestLog:     a.RequestLog,
		Written:        a.Written,
		RequestAttempt: a.RequestAttempt,
		Touches:        a.spans,
		SpanLocks:      &st.SpanLocks,
		Closed:         st.Closing,
	}
}

// eventEnv returns the environment in which package timeline applies the command.
func (a *application) eventEnv() timeline.Env {
	st := a.state
	env := timeline.NewEnv(a.view, st.Clock, &st.Policy, st.FeatureLevel, st.Locks > 0)
	return env.WithLead(st.Lead).ReportingUnblocked(a.Effects.unblocked())
}

// Local holds the inputs of Apply that are specific to one replica. These inputs never affect the
// replicated state.
type Local struct {
	Respond    bool                 // a client is waiting for the result
	Effects    *Effects             // if not nil, Apply adds the command's effects to it
	RequestLog mvcc.RangeRequestLog // recently applied request IDs, which speed up deduplication
	TxnTable   *twophase.TxnTable   // if not nil, Apply keeps it up to date
	Written    mvcc.WriteObserver   // if not nil, it is notified of each put and delete
	Leases     lease.Observer       // if not nil, it is notified of each changed key lease
	Loader     Loader               // writes restored records; if nil, Apply writes them to its storage batch
	// TimeJumps accepts request IDs of any age. Unlike the other fields, it changes results, so
	// only a development node sets it, whose ranges have no other replica.
	TimeJumps bool
}

// Loader writes the records of a backup directly to the storage engine, instead of to the command's
// write batch. The caller must sort the records by key.
type Loader interface{ Load([]Record) error }

// Apply applies one command to a range. It writes keys and events to the storage batch v, and
// updates the rest of the range's state in st. The caller must set st.Applied. If l.Respond is
// false, Apply skips the reads whose results only a client needs. This does not affect the stored
// state.
//
// If the command is rejected, Apply sets Result.Rejection. There are two kinds of rejection:
//   - The whole command is rejected, and nothing changes. For example, it is for the wrong range,
//     lacks a timestamp, or has a timestamp at or below st.LastTimestamp.
//   - Only the command's body is rejected. st.Clock and st.LastTimestamp still advance.
//
// Apply returns an error if storage fails, if the command is corrupt, or if a newer version of
// Almanac wrote it (kind Unimplemented). The caller must then discard v and st, and stop the
// replica. Skipping the command would make the replicas diverge (K12).
func Apply(v storage.View, st *State, env []byte, l Local) (Result, error) {
	c, err := Decode(env)
	if err != nil {
		return Result{}, err
	}
	if f := fence(st, c, &l); f != nil {
		return reject(st, f), nil
	}
	k := c.Kind.row()
	if st.Restoring() && !k.loads {
		return reject(st, RestoringError(st.Descriptor.Range)), nil
	}
	if k.raisesClock {
		st.Clock = max(st.Clock, c.Timestamp, c.Time)
	}
	if k.needsTimestamp {
		st.LastTimestamp = c.Timestamp
	}
	a := application{Header: c.Header, Local: l, view: v, state: st}
	if st.HasLocks() {
		a.spans = c.touched()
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

// touched returns the spans that the command may read or write. Each costs a lookup of locks, so it
// omits the writes that repeat the reads in the same order, as those of a prewrite do.
func (c *Command) touched() []base.Span {
	spans, reads := append(make([]base.Span, 0, len(c.Reads)+len(c.Writes)), c.Reads...), c.Reads
	for _, w := range c.Writes {
		if len(reads) > 0 && bytes.Equal(w.Start, reads[0].Start) && bytes.Equal(w.End, reads[0].End) {
			reads = reads[1:]
		} else {
			spans = append(spans, w)
		}
	}
	return spans
}

func reject(st *State, f *fault.Error) Result {
	own := *f // copy, because the error value may be shared
	return Result{Rejection: own.OnRange(st.Descriptor.Range), Clock: st.Clock}
}

// fence runs the checks that must pass before a command changes any state, including the range's
// replicated clock. It returns nil if the command passes, and otherwise the reason for rejecting
// it.
func fence(st *State, c *Command, l *Local) *fault.Error {
	if c.Timestamp > base.MaxTimestamp || c.Time > base.MaxTimestamp {
		return fault.New(fault.Invalid, "a command's timestamp (%d) or leader time (%d) exceeds the maximum timestamp",
			uint64(c.Timestamp), uint64(c.Time))
	}
	if f := checkSpan(&st.Descriptor, c); f != nil {
		return f
	}
	switch {
	case st.Frozen() && c.Kind != KindAbortMerge:
		return fault.New(fault.WrongRange, "range %d is being merged into its neighbour", st.Descriptor.Range)
	case c.Timed && c.Time == 0:
		return fault.New(fault.Invalid,
			"a command of kind %v must carry the leader's current time, but the leader did not set it", c.Kind)
	case !c.Kind.NeedsTimestamp():
		if c.Timestamp != 0 {
			return fault.New(fault.Invalid, "a command of kind %v must not have a timestamp", c.Kind)
		}
		// A command that cancels events has no commit timestamp, so use the range's replicated
		// clock to compute the age of the request.
		if c.Kind == KindCancel {
			return l.expired(c.Request, st.Clock)
		}
	case c.Timestamp == 0:
		return fault.New(fault.Invalid, "a command of kind %v must have a timestamp", c.Kind)
	case c.Timestamp <= st.LastTimestamp:
		return fault.New(fault.Restamp, "commit timestamp %d must be higher than the range's last timestamp, %d",
			uint64(c.Timestamp), uint64(st.LastTimestamp))
	}
	return l.checkRequestTime(c.Request, c.Timestamp)
}

// checkSpan returns a WrongRange error if a command touches keys outside the range. It also does so
// if the command was built for other range boundaries, that is, for another span epoch.
func checkSpan(r *base.RangeDescriptor, c *Command) *fault.Error {
	if c.SpanEpoch != r.SpanEpoch && (c.SpanEpoch != 0 || !c.Kind.row().internal) {
		return fault.New(fault.WrongRange,
			"stale route: range %d is at span epoch %d, but the command was built for span epoch %d",
			r.Range, r.SpanEpoch, c.SpanEpoch)
	}
	for _, list := range [2][]base.Span{c.Reads, c.Writes} {
		for _, s := range list {
			if !r.Span.Contains(s) {
				return fault.New(fault.WrongRange, "the command touches keys outside range %d", r.Range)
			}
		}
	}
	return nil
}

// isRejection reports whether an error of kind k means that a command was rejected. All replicas
// reject the command in the same way, and its body has no effect. Any other kind of error means
// that only this replica has failed.
func isRejection(k fault.Kind) bool {
	switch k {
	case fault.Invalid, fault.NotFound, fault.AlreadyExists, fault.CompareFailed, fault.Conflict, fault.TooLarge,
		fault.ItemRefused, fault.PermissionDenied, fault.QuotaExceeded,
		fault.WrongRange, fault.Locked, fault.Busy, fault.Compacted, fault.FutureRevision,
		fault.Unimplemented:
		return true
	}
	return false
}
