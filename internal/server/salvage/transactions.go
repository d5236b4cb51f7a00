package salvage

import (
	"context"
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// transaction is a commit attempt that has left locks or its primary record in the pieces.
type transaction struct {
	base.Holder          // At is the highest timestamp of its locks
	locked      []*piece // the pieces in which it holds locks
	// applied lists the pieces that already have its writes, and appliedAt is their timestamp.
	applied   []*piece
	appliedAt base.Timestamp
}

// resolveTransactions commits or aborts every prepared transaction, so that no locks remain.
func resolveTransactions(
	ctx context.Context, pieces []*piece, deleted func(key []byte) bool, report *archive.Salvage,
) error {
	all, err := findTransactions(pieces)
	if err == nil {
		err = findApplied(ctx, pieces, all)
	}
	if err != nil {
		return err
	}
	for _, t := range all {
		primary, err := t.record(pieces, t.Primary)
		if err != nil {
			return err
		}
		at, err := t.decide(pieces, primary)
		if err != nil {
			return err
		}
		switch {
		case at == 0 && primary.State != twophase.Aborted:
			report.Aborted = append(report.Aborted, t.String())
		case at != 0 && !t.complete(pieces, primary, deleted):
			report.Incomplete = append(report.Incomplete, t.String())
		}
		for _, p := range t.locked {
			if err := p.resolve(t.Attempt, at); err != nil {
				return fmt.Errorf("cannot resolve a transaction in range %d of %s: %w", p.id(), p.source.Name, err)
			}
		}
	}
	for _, p := range pieces {
		if err := p.writeTombstones(ctx); err != nil {
			return fmt.Errorf("cannot finish a large delete in range %d of %s: %w", p.id(), p.source.Name, err)
		}
	}
	return nil
}

func findTransactions(pieces []*piece) (all []*transaction, err error) {
	byAttempt := make(map[base.Attempt]*transaction)
	for _, p := range pieces {
		var table twophase.TxnTable
		if err := table.Rebuild(p.source.State, p.lockSpan()); err != nil {
			return nil, err
		}
		for _, h := range table.PreparedBefore(base.MaxTimestamp) {
			t := byAttempt[h.Attempt]
			if t == nil {
				t = &transaction{Holder: h}
				byAttempt[h.Attempt], all = t, append(all, t)
			}
			if table.Holds(h.Attempt) {
				t.Request, t.At, t.locked = h.Request, max(t.At, h.At), append(t.locked, p)
			}
		}
	}
	return all, nil
}

// findApplied searches the pieces for committed writes of the transactions. A range deletes its
// transaction record when it commits, so the request ID in the writes is the only evidence.
func findApplied(ctx context.Context, pieces []*piece, all []*transaction) error {
	byRequest, since := make(map[base.RequestID][]*transaction), base.MaxTimestamp
	var requests []base.RequestID
	for _, t := range all {
		if t.Request != (base.RequestID{}) {
			byRequest[t.Request], since = append(byRequest[t.Request], t), min(since, t.At)
			requests = append(requests, t.Request)
		}
	}
	for _, p := range pieces {
		if len(requests) == 0 || max(p.state.LastTimestamp, p.state.Clock) < since {
			continue
		}
		found := func(id base.RequestID, at base.Timestamp) {
			for _, t := range byRequest[id] {
				if at >= t.At && !slices.Contains(t.applied, p) { // an attempt never commits below its locks
					t.applied, t.appliedAt = append(t.applied, p), at
				}
			}
		}
		var err error
		if p.state.Descriptor.Topic != 0 {
			err = timeline.VisitCommitted(p.source.State, p.span, requests, found)
		} else {
			err = mvcc.VisitWriters(p.source.State, p.span, since, found)
		}
		if err != nil {
			return err
		}
		if err := ctx.Err(); err != nil {
			return err
		}
	}
	return nil
}

// record returns the transaction's record under an anchor key. It is zero if there is none.
func (t *transaction) record(pieces []*piece, anchor []byte) (twophase.Record, error) {
	p := within(pieces, base.PointSpan(anchor))[0]
	if p.candidate == nil {
		return twophase.Record{}, nil
	}
	return (&twophase.Probe{Attempt: t.Attempt, Anchor: anchor}).Inspect(p.source.State)
}

// decide returns the transaction's commit timestamp, or 0 to abort it.
func (t *transaction) decide(pieces []*piece, primary twophase.Record) (base.Timestamp, error) {
	switch {
	case primary.State == twophase.Committed:
		return primary.At, nil
	case primary.State == twophase.Aborted:
		return 0, nil
	case t.appliedAt != 0 || !primary.Implicit:
		return t.appliedAt, nil
	}
	// A parallel commit is acknowledged as soon as all its parts are prepared.
	at := primary.At
	for _, part := range primary.Parts[1:] {
		r, err := t.record(pieces, part.First)
		if err != nil || r.State != twophase.Prepared {
			return 0, err
		}
		at = max(at, r.At)
	}
	return at, nil
}

// complete reports whether all writes of a committed transaction are known to be present, except
// those to a keyspace or topic that was deleted since.
func (t *transaction) complete(pieces []*piece, primary twophase.Record, deleted func(key []byte) bool) bool {
	anchors := [][]byte{t.Primary}
	for _, part := range primary.Parts {
		anchors = append(anchors, part.First, part.Last)
	}
	return !slices.ContainsFunc(anchors, func(key []byte) bool {
		p := within(pieces, base.PointSpan(key))[0]
		switch {
		case deleted(key):
			return false
		case p.candidate == nil:
			return true
		case t.Request == (base.RequestID{}):
			// Only locks reveal the request ID. A range that has reached the commit timestamp has
			// probably committed its part too.
			return !slices.Contains(t.locked, p) && max(p.state.LastTimestamp, p.state.Clock) < primary.At
		}
		return !slices.Contains(t.locked, p) && !slices.Contains(t.applied, p)
	})
}

// String identifies the transaction by its lowest key, because clients do not know its ID.
func (t *transaction) String() string {
	if p, err := keys.DecodePartition(t.Primary); err == nil {
		return fmt.Sprintf("the transaction at revision %d that changes partition %d of the topic with ID %d",
			t.At, p.Partition, p.Topic)
	}
	return fmt.Sprintf("the transaction at revision %d that writes the key %q", t.At, keys.UserKey(t.Primary))
}

// resolve commits the locks of an attempt in the piece, or aborts them if the timestamp is 0.
func (p *piece) resolve(attempt base.Attempt, at base.Timestamp) error {
	outcome := twophase.Outcome{Attempt: attempt, Committed: at, Spans: []base.Span{p.lockSpan()}}
	return p.apply(command.KindResolve, &twophase.Resolve{Outcomes: []twophase.Outcome{outcome}})
}

// lockSpan returns the span whose locks decide about the piece's keys. It begins before the piece
// if a span lock does.
func (p *piece) lockSpan() base.Span {
	return base.Span{Start: p.state.SpanLocks.Anchor(p.span.Start), End: p.span.End}
}

// writeTombstones finishes the piece's committed large deletes, because a backup holds no locks.
func (p *piece) writeTombstones(ctx context.Context) error {
	for ctx.Err() == nil {
		step, err := command.NextTombstones(p.source.State, p.state.SpanLocks.Within(p.span))
		if step == nil || err != nil {
			return err
		}
		if err := p.apply(command.KindTombstones, step); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func (p *piece) apply(kind command.Kind, body any) error {
	data, err := command.Encode(command.Header{Kind: kind, SpanEpoch: p.state.Descriptor.SpanEpoch}, body)
	if err != nil {
		return err
	}
	p.state.FrozenFor = 0 // A frozen range rejects the command, and its merge will never finish.
	batch := p.source.State.NewBatch(true)
	defer batch.Close()
	result, err := command.Apply(batch, p.state, data, command.Local{})
	if err = result.Outcome(err); err != nil {
		return err
	}
	return batch.Commit(false)
}
