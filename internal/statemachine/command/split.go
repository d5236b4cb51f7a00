package command

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Split cuts a range in two (R2). The range keeps its keys below Key. The others go to the new
// range Right, which has the same replicas. No data moves.
type Split struct {
	Key         []byte // logical key
	Right       base.RangeID
	ConfigEpoch uint64 // of the range as the proposer knows it; its span epoch is in the header
}

// FirstMark is the place before the first entry in the log of every new range. It is above zero, so
// that nobody takes a range's first state for an empty log (S3).
var FirstMark = base.LogMark{Index: 10, Term: base.FirstEpoch - 1}

// First says whether a range is as it was made. Nobody has written to it that a new replica would
// have to learn from others.
func First(d *base.RangeDescriptor) bool {
	return d.SpanEpoch <= 1 && (d.ConfigEpoch <= 1 || d.ConfigEpoch == base.FirstEpoch && d.Term == d.ConfigEpoch)
}

func encodeSplit(s *Split) parts {
	return parts{
		writes: []base.Span{base.PointSpan(s.Key)}, body: codec.AppendNumbers(nil, uint64(s.Right), s.ConfigEpoch),
	}
}

func decodeSplit(d bodyDecoder) (*Split, error) {
	key := d.next(&d.writes)
	if !d.Failed() && !key.IsPoint() {
		d.Fail("it splits at a span instead of a key")
	}
	s := &Split{Key: key.Start, Right: base.RangeID(d.Uvarint()), ConfigEpoch: d.Uvarint()}
	return s, d.finish()
}

func applySplit(a application, s *Split) (Result, error) {
	left := &a.state.Descriptor
	if err := s.check(left); err != nil {
		return Result{}, err
	}
	key := bytes.Clone(s.Key) // the command's bytes belong to the log
	right := *left
	if a.state.Locks > 0 {
		n, err := countLocks(a.view, base.Span{Start: left.Span.Start, End: s.Key})
		if err != nil {
			return Result{}, err
		}
		a.state.Locks = n
	}
	right.Range = s.Right
	right.Span.Start, left.Span.End = key, key
	left.SpanEpoch++
	right.SpanEpoch = left.SpanEpoch
	if right.Protocol == base.ProtocolChain { // which begins with a record of its own, and its head with a term
		right.ConfigEpoch++
		right.Term = right.ConfigEpoch
	}
	return Result{Split: &right}, nil
}

// check says why a range cannot be split so; nil if it can. The fence has checked that the range
// owns the key.
func (s *Split) check(r *base.RangeDescriptor) error {
	switch {
	case r.Keyspace == base.SystemKeyspace:
		return fault.New(fault.Invalid, "the system range cannot be split")
	case s.Right == 0 || s.Right == r.Range:
		return fault.New(fault.Invalid, "range %d cannot give its keys to range %d", r.Range, s.Right)
	case s.ConfigEpoch != r.ConfigEpoch:
		return fault.New(fault.WrongRange, "range %d is at configuration epoch %d, the split at %d",
			r.Range, r.ConfigEpoch, s.ConfigEpoch)
	case slices.ContainsFunc(r.Replicas, func(rep base.ReplicaDescriptor) bool { return rep.Role.Joint() }):
		return fault.New(fault.Busy, "the members of range %d are being changed",
			r.Range).WithRemedy("try again in a moment")
	case r.Orphaned():
		return fault.New(fault.Invalid,
			"a node keeps data of range %d that was given up, and both parts of the range would need its place",
			r.Range).
			WithRemedy("recover or discard it first: see almanac cluster chains")
	case bytes.Equal(s.Key, r.Span.Start):
		return fault.New(fault.Invalid, "range %d starts at this key already", r.Range)
	}
	if r.Topic != 0 {
		if _, err := keys.DecodePartition(s.Key); err != nil {
			return fault.New(fault.Invalid, "a topic can be split only between partitions")
		}
	}
	return nil
}

// countLocks returns the number of records by which transactions lock keys, and mark what they
// change in partitions.
func countLocks(r storage.Reader, span base.Span) (uint64, error) {
	locks, err := mvcc.CountLocks(r, span)
	if err != nil {
		return 0, err
	}
	intents, err := timeline.CountIntents(r, span)
	return locks + intents, err
}

// Inherit returns the first state of a range that was split off from st. The new range has
// everything but the span and the log in common with the old one: its clock, last stamp and horizon
// stay above or at all that its keys have seen. r has the keys of both.
func (st *State) Inherit(r storage.Reader, right *base.RangeDescriptor) (*State, error) {
	first := *st
	first.Descriptor, first.Applied = *right, FirstMark
	if plant.On(plant.SplitForgetsClosing) {
		first.Closing = false
	}
	var err error
	first.Locks, err = countLocks(r, right.Span)
	return &first, err
}

func appendSplit(b []byte, right *base.RangeDescriptor) []byte {
	b = codec.AppendBool(b, right != nil)
	if right != nil {
		b = codec.AppendRange(b, right)
	}
	return b
}

func readSplit(d *codec.Reader) *base.RangeDescriptor {
	if !d.Bool() {
		return nil
	}
	right := new(base.RangeDescriptor)
	d.Range(right)
	return right
}
