package command

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Split is the command that splits a range in two (R2). The existing range keeps the keys below the
// split key, Key. The other keys go to a new range, which has the ID Right and the same replicas.
// No data is moved.
type Split struct {
	Key         []byte // the logical key at which the new range starts
	Right       base.RangeID
	ConfigEpoch uint64 // the range's ConfigEpoch at the time when the split was planned
}

// FirstMark is the log position just before the first entry of every new range. It is above zero,
// so that the initial state of a range cannot be mistaken for an empty log (S3).
var FirstMark = base.LogMark{Index: 10, Term: base.FirstEpoch - 1}

// IsInitial reports whether a range's span and membership are unchanged since the range was
// created. If so, a new replica can start from the range's initial state, and needs no data from
// other replicas.
func IsInitial(d *base.RangeDescriptor) bool {
	firstMembers := d.ConfigEpoch <= 1 || (d.ConfigEpoch == base.FirstEpoch && d.Term == d.ConfigEpoch)
	return d.SpanEpoch%replacementStride <= 1 && firstMembers
}

// replacementStride is the distance between the span epochs at which a range can start empty.
// Splits and merges advance an epoch by one, so they never cover that distance.
const replacementStride = 1 << 32

// ReplacementEpoch returns the span epoch of an empty range that replaces a lost one. It supersedes
// the lost range's epoch in every route cache, and still satisfies IsInitial.
func ReplacementEpoch(lost uint64) uint64 { return (lost/replacementStride+1)*replacementStride + 1 }

func encodeSplit(s *Split) parts {
	return parts{
		writes: []base.Span{base.PointSpan(s.Key)}, body: codec.AppendNumbers(nil, uint64(s.Right), s.ConfigEpoch),
	}
}

func decodeSplit(d bodyDecoder) (*Split, error) {
	key := d.next(&d.writes)
	if !d.Failed() && !key.IsPoint() {
		d.Fail("the split point must be a single key, not a span")
	}
	s := &Split{Key: key.Start, Right: base.RangeID(d.Uvarint()), ConfigEpoch: d.Uvarint()}
	return s, d.finish()
}

func applySplit(a application, s *Split) (Result, error) {
	left := &a.state.Descriptor
	if err := s.check(left); err != nil {
		return Result{}, err
	}
	if !bytes.Equal(a.state.SpanLocks.Anchor(s.Key), s.Key) { // the outcome would reach only the left half
		return Result{}, fault.New(fault.Busy, "cannot split range %d within a span whose delete is being committed",
			left.Range).WithRemedy("retry shortly")
	}
	key := bytes.Clone(s.Key) // copy, because the command's bytes belong to the log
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
	a.state.SpanLocks, a.state.splitOff = a.state.SpanLocks.Within(left.Span), a.state.SpanLocks.Within(right.Span)
	left.SpanEpoch++
	right.SpanEpoch = left.SpanEpoch
	if right.Protocol == base.ProtocolChain { // a new chain starts with its own configuration epoch and term
		right.ConfigEpoch++
		right.Term = right.ConfigEpoch
	}
	return Result{Split: &right}, nil
}

// check returns an error if the range cannot be split as requested. It assumes that the range
// contains the split key, because fence in apply.go has already checked that.
func (s *Split) check(r *base.RangeDescriptor) error {
	switch {
	case r.Keyspace == base.SystemKeyspace:
		return fault.New(fault.Invalid, "the system range cannot be split")
	case s.Right == 0 || s.Right == r.Range:
		return fault.New(fault.Invalid, "cannot split range %d: %d is not a valid ID for the new range",
			r.Range, s.Right)
	case s.ConfigEpoch != r.ConfigEpoch:
		return fault.New(fault.WrongRange,
			"range %d is at configuration epoch %d, but the split was planned for epoch %d",
			r.Range, r.ConfigEpoch, s.ConfigEpoch)
	case slices.ContainsFunc(r.Replicas, func(rep base.ReplicaDescriptor) bool { return rep.Role.Joint() }):
		return fault.New(fault.Busy, "cannot split range %d while its replicas are being changed",
			r.Range).WithRemedy("retry shortly")
	case r.Orphaned():
		return fault.New(fault.Invalid,
			"cannot split range %d: a chain recovery left an orphaned replica of it on a node, and that replica "+
				"would overlap both halves",
			r.Range).
			WithRemedy("first recover from the orphaned replica or discard it: see `almanac cluster chains`")
	case bytes.Equal(s.Key, r.Span.Start):
		return fault.New(fault.Invalid, "cannot split range %d: it already starts at this key", r.Range)
	}
	if r.Topic != 0 {
		if _, err := keys.DecodePartition(s.Key); err != nil {
			return fault.New(fault.Invalid,
				"cannot split range %d at this key: a topic can be split only between partitions", r.Range)
		}
	}
	return nil
}

// countLocks returns the number of locks that transactions hold in a span, on both keys and events.
func countLocks(r storage.Reader, span base.Span) (uint64, error) {
	locks, err := mvcc.CountLocks(r, span)
	if err != nil {
		return 0, err
	}
	intents, err := timeline.CountIntents(r, span)
	return locks + intents, err
}

// Inherit returns the initial state of the new range that a split creates. It copies the original
// range's state, st, except for the descriptor, the log position and the locks. For the keys
// that move, the range's clock, last timestamp and GC threshold therefore never go backwards. The
// reader r must contain the keys of both ranges.
func (st *State) Inherit(r storage.Reader, right *base.RangeDescriptor) (*State, error) {
	first := *st
	first.Descriptor, first.Applied = *right, FirstMark
	first.SpanLocks, first.splitOff = st.splitOff, mvcc.SpanLocks{}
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
