package txn

import (
	"context"
	"errors"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// snapshot reads keys at a single timestamp, s.at. If s.at is 0, the first read sets it to a fresh
// timestamp.
type snapshot struct {
	r   Ranges
	ctx context.Context
	at  base.Timestamp
	// search holds reads that check whether another attempt of the same request has committed. They
	// are sent together with the transaction's first read, to save a round trip. If they find such
	// an attempt, that read fails with errExecuted, and the field `executed` is set to the
	// attempt's commit timestamp.
	search   []mvcc.Op
	executed base.Timestamp

	spans     []base.Span // the read set
	failed    bool        // a read failed
	compacted bool        // the read failed because the snapshot had already been garbage-collected
}

var errExecuted = errors.New("another attempt of the request has taken effect")

// read executes reads at the snapshot, and adds their spans to the read set.
func (s *snapshot) read(ops []mvcc.Op) ([]mvcc.RangeResult, error) {
	for i := range ops {
		switch own := ops[i].Range.At; {
		case own == 0: // the result of a read with its own revision cannot change
			s.spans = append(s.spans, ops[i].Span)
		case s.at != 0 && own > s.at:
			s.failed = true
			return nil, fault.New(fault.FutureRevision,
				"revision %d is newer than the transaction's snapshot revision %d",
				uint64(own), uint64(s.at)).
				WithRemedy("use a revision that a read or write returned")
		}
	}
	results, at, err := s.r.Range(s.ctx, slices.Concat(ops, s.search), s.at)
	if err != nil {
		s.failed = true
		// A fresh snapshot does not help if the compacted revision may be the client's choice.
		namesRevision := slices.ContainsFunc(ops, func(op mvcc.Op) bool { return op.Range.At != 0 })
		s.compacted = fault.KindOf(err) == fault.Compacted && !namesRevision
		return nil, err
	}
	s.at = at
	s.search = nil
	for _, found := range results[len(ops):] {
		if len(found.KVs) > 0 {
			s.executed = found.KVs[0].ModRevision
			return nil, errExecuted
		}
	}
	return results[:len(ops)], nil
}

// evaluate runs a transaction's comparisons at the snapshot. It then computes the writes of the
// branches that they select.
func (s *snapshot) evaluate(txn *mvcc.Txn, maxListed int64) (*mvcc.Evaluation, *mvcc.Update, error) {
	e, err := mvcc.Evaluate(txn, s.read)
	if err != nil {
		return nil, nil, err
	}
	e.MaxListed = maxListed
	u, err := e.Update(s.read)
	// s.search looks for other attempts of this request, and is normally sent with the
	// transaction's first read. If the transaction read nothing, the search is still unsent, and
	// can be dropped. Without reads, every attempt writes the same keys, so the ranges detect
	// duplicates by themselves.
	s.search = nil
	return e, u, err
}

// finish executes a transaction's read operations and returns the complete result. If the
// transaction wrote keys, the caller must set s.at to the commit timestamp, and pass s.at-1 as
// `before`. If the transaction wrote nothing, the caller must pass 0.
func (s *snapshot) finish(e *mvcc.Evaluation, before base.Timestamp) (*mvcc.TxnResult, base.Timestamp, error) {
	if err := e.Finish(before, s.read); err != nil {
		if before != 0 {
			err = resultLost(err, s.at) // the client must not conclude that nothing was written
		}
		return nil, 0, err
	}
	if s.at == 0 { // an empty transaction still needs a revision in its response
		_, at, err := s.r.Range(s.ctx, nil, 0)
		if err != nil {
			return nil, 0, err
		}
		s.at = at
	}
	return e.Result, s.at, nil
}

func resultLost(cause error, at base.Timestamp) error {
	return fault.Wrap(fault.UnknownOutcome, cause,
		"the transaction committed at revision %d, but its result could not be read",
		uint64(at)).
		WithRemedy("read the keys that you need at that revision")
}
