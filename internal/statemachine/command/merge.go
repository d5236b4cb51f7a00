package command

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A merge (R3) takes two commands: Freeze in the log of the right range, and then Merge in the log
// of the left range. AbortMerge, in both logs, cancels it. Each of them is valid for one span epoch
// only, so a delayed command has no effect.

// Freeze is the command that makes a range reject all other commands, until its left neighbour
// absorbs it or AbortMerge thaws it.
type Freeze struct {
	LeftEpoch   uint64 // the span epoch at which the left neighbour will absorb the range
	ConfigEpoch uint64 // the configuration whose replicas will confirm the freeze
}

// Merge is the command with which a range absorbs its right neighbour. Every node of the
// configuration ConfigEpoch must durably hold a replica of that range that is frozen for this one.
type Merge struct {
	Right       base.RangeID
	ConfigEpoch uint64
}

// AbortMerge is the command that ends a span epoch of a range without changing its span, and thaws
// the range if it is frozen. If the epoch has already ended, the command succeeds without effect,
// unless a merge may have ended it. It then fails with AlreadyExists.
type AbortMerge struct{ SpanEpoch uint64 }

func encodeFreeze(f *Freeze) parts {
	return parts{body: codec.AppendNumbers(nil, f.LeftEpoch, f.ConfigEpoch)}
}

func decodeFreeze(d bodyDecoder) (*Freeze, error) {
	f := &Freeze{LeftEpoch: d.Uvarint(), ConfigEpoch: d.Uvarint()}
	return f, d.finish()
}

func encodeMerge(m *Merge) parts {
	return parts{body: codec.AppendNumbers(nil, uint64(m.Right), m.ConfigEpoch)}
}

func decodeMerge(d bodyDecoder) (*Merge, error) {
	m := &Merge{Right: base.RangeID(d.Uvarint()), ConfigEpoch: d.Uvarint()}
	return m, d.finish()
}

func encodeAbortMerge(m *AbortMerge) parts { return parts{body: codec.AppendNumbers(nil, m.SpanEpoch)} }

func decodeAbortMerge(d bodyDecoder) (*AbortMerge, error) {
	m := &AbortMerge{SpanEpoch: d.Uvarint()}
	return m, d.finish()
}

// checkMergeable returns an error unless the range can be either side of a merge that was planned
// for the given configuration.
func (st *State) checkMergeable(configEpoch uint64) error {
	switch d := &st.Descriptor; {
	case d.Topic != 0 || d.Keyspace == base.SystemKeyspace || d.Protocol != base.ProtocolRaft:
		return fault.New(fault.Invalid, "range %d is not a Raft range of a user's keyspace", d.Range)
	case st.Closing:
		return fault.New(fault.Invalid, "the keyspace of range %d is being deleted", d.Range)
	case d.ConfigEpoch != configEpoch || !d.OnlyVoters():
		return fault.New(fault.WrongRange, "the replicas of range %d have changed since the merge was planned", d.Range)
	}
	return nil
}

func applyFreeze(a application, f *Freeze) (Result, error) {
	err := a.state.checkMergeable(f.ConfigEpoch)
	if err == nil {
		a.state.FrozenFor = f.LeftEpoch
	}
	return Result{}, err
}

// Frozen reports whether the range waits to be absorbed by its left neighbour.
func (st *State) Frozen() bool { return st.FrozenFor != 0 }

// Absorbs returns the range that the encoded command would merge into this one if it were applied
// now, or 0 if there is none.
func (st *State) Absorbs(env []byte) base.RangeID {
	c, err := Decode(env)
	if err != nil || c.Kind != KindMerge || fence(st, c, &Local{}) != nil || st.Restoring() ||
		st.checkMergeable(c.Body.(*Merge).ConfigEpoch) != nil {
		return 0
	}
	return c.Body.(*Merge).Right
}

// applyMerge reads the right range's state record from the local store. That is deterministic,
// because all replicas of a frozen range have the same state.
func applyMerge(a application, m *Merge) (Result, error) {
	st, d := a.state, &a.state.Descriptor
	if err := st.checkMergeable(m.ConfigEpoch); err != nil {
		return Result{}, err
	}
	right, err := frozenState(a.view, m.Right, d)
	if err != nil {
		return Result{}, err
	}
	st.MergedAt, d.Span.End = d.SpanEpoch, right.Descriptor.Span.End
	st.setSpanEpoch(max(d.SpanEpoch, right.Descriptor.SpanEpoch) + 1)
	if _, counted := right.LiveBytes(); !counted {
		st.LiveEpoch = 0
	}
	if _, counted := right.OldBytes(); !counted {
		st.OldEpoch = 0
	}
	st.Live, st.Old, st.Locks = st.Live+right.Live, st.Old+right.Old, st.Locks+right.Locks
	st.Clock, st.GCThreshold = max(st.Clock, right.Clock), max(st.GCThreshold, right.GCThreshold)
	st.LastTimestamp, st.SpanLocks = max(st.LastTimestamp, right.LastTimestamp), st.SpanLocks.Join(right.SpanLocks)
	st.FeatureLevel, st.Gaps = max(st.FeatureLevel, right.FeatureLevel), unite(st.Gaps, right.Gaps)
	return Result{}, a.view.Set(keys.RangeState(m.Right), EncodeState(nil, right.Remnant()))
}

// frozenState returns the state of the range `id`, which must be frozen for the range `left`.
func frozenState(r storage.Reader, id base.RangeID, left *base.RangeDescriptor) (*State, error) {
	record, ok, err := r.Get(keys.RangeState(id))
	var right *State
	if ok && err == nil {
		right, err = DecodeState(record)
	}
	if err != nil {
		return nil, fault.Wrap(fault.Corrupt, err, "cannot read the state of range %d", id)
	}
	if !ok || right.FrozenFor != left.SpanEpoch || !bytes.Equal(right.Descriptor.Span.Start, left.Span.End) {
		return nil, fault.New(fault.Corrupt, "this node has no replica of range %d that is frozen for the merge", id)
	}
	return right, nil
}

// Remnant returns the state record that a replica leaves behind when its left neighbour absorbs it.
// The record owns no keys. It tells crash recovery that the replica's log is obsolete, and is
// deleted after that log.
func (st *State) Remnant() *State {
	d := st.Descriptor
	d.Span.End = d.Span.Start
	return &State{Descriptor: d, Replica: st.Replica, Applied: st.Applied, FeatureLevel: st.FeatureLevel}
}

// IsRemnant reports whether st is a result of Remnant.
func (st *State) IsRemnant() bool {
	s := st.Descriptor.Span
	return len(s.End) > 0 && bytes.Equal(s.Start, s.End)
}

func applyAbortMerge(a application, m *AbortMerge) (Result, error) {
	switch st := a.state; {
	case st.MergedAt >= m.SpanEpoch:
		return Result{}, fault.New(fault.AlreadyExists, "range %d has already absorbed its neighbour",
			st.Descriptor.Range)
	case st.Descriptor.SpanEpoch == m.SpanEpoch:
		st.FrozenFor = 0
		st.setSpanEpoch(m.SpanEpoch + 1)
	}
	return Result{}, nil
}

// setSpanEpoch changes the span epoch, and keeps the byte counts valid if they were.
func (st *State) setSpanEpoch(epoch uint64) {
	for _, counted := range [...]*uint64{&st.LiveEpoch, &st.OldEpoch} {
		if *counted == st.Descriptor.SpanEpoch {
			*counted = epoch
		}
	}
	st.Descriptor.SpanEpoch = epoch
}

// unite returns the periods that are missing from either history.
func unite(a, b *Gaps) *Gaps {
	if a == nil || b == nil {
		return cmp.Or(a, b)
	}
	all := slices.Concat(*a, *b)
	slices.SortFunc(all, func(x, y Gap) int { return cmp.Compare(x.After, y.After) })
	united := all[:1]
	for _, gap := range all[1:] {
		if last := &united[len(united)-1]; gap.After < last.Before {
			last.Before = max(last.Before, gap.Before)
		} else {
			united = append(united, gap)
		}
	}
	return &united
}
