package twophase

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Check validates the read set of a transaction, and returns no data. It fails with Conflict if a
// key in Reads has a version in the interval (Snapshot, At]. It fails with Compacted if Snapshot is
// below the GC threshold.
//
// Tombstones count as versions, so that all attempts of a request get the same result. Suppose that
// a key is created after the snapshot, and one attempt reports a conflict on it. A delayed attempt
// must report the same conflict, even if the key has been deleted by then.
type Check struct {
	Reads        []base.Span
	Snapshot, At base.Timestamp
}

// Queries returns the two reads that validate one span of a transaction's read set. The span must
// lie within one range. The caller runs the reads at c.At and passes the results to Verify. The
// second read fails if c.Snapshot is below the GC threshold.
func (c *Check) Queries(span base.Span) (now, then mvcc.Op) {
	now, then = mvcc.Op{Kind: mvcc.OpRange, Span: span}, mvcc.Op{Kind: mvcc.OpRange, Span: span}
	now.Range = mvcc.RangeOptions{Changed: true, MinMod: c.Snapshot + 1}
	then.Span, then.Range = base.PointSpan(span.Start), now.Range
	// The second read returns no keys. Its only purpose is to fail if c.Snapshot is below the GC
	// threshold.
	then.Range.At = c.Snapshot
	return now, then
}

// Verify takes the result of the first read from Queries. It returns a Conflict error if the span
// has changed since the snapshot.
func (c *Check) Verify(now mvcc.RangeResult) error {
	if len(now.KVs) > 0 {
		return mvcc.Conflict(now.KVs[0].Key, now.KVs[0].ModRevision, c.Snapshot)
	}
	return nil
}
