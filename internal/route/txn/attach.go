package txn

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// This file attaches keys to key leases in other ranges. The design notes of package lease explain
// why no key outlives its lease.

// attach adds the keys that an evaluated transaction attaches to the lists of their leases. The
// keys must be in the transaction's read set, and its snapshot must have been taken.
func (x *oneShot) attach(puts []*mvcc.Op) error {
	var ops []lease.Op
	index := make(map[int64]int)
	for _, put := range puts {
		if _, ok := index[put.Lease]; !ok {
			index[put.Lease] = len(ops)
			key := lease.KeyBeside(put.Span.Start, put.Lease)
			ops = append(ops, lease.Op{Kind: lease.Attach, Lease: key, User: put.LeaseUser})
		}
		op := &ops[index[put.Lease]]
		op.Keys = append(op.Keys, put.Span.Start)
	}
	for _, op := range ops {
		res, err := x.r.ChangeLease(x.ctx, op)
		switch {
		case fault.KindOf(err) == fault.UnknownOutcome: // an entry without its put has no effect
			return fault.Wrap(fault.Deadline, err, "cannot attach keys to lease %d, so no key was written",
				lease.ID(op.Lease))
		case err != nil:
			return err
		case res.Status == lease.NotOwner:
			return lease.OtherOwner(lease.ID(op.Lease))
		case res.Status != lease.Done:
			return lease.NotFound(lease.ID(op.Lease))
		}
	}
	return nil
}

// checkAttached returns an error if an attempt that ended at the timestamp `at` was rejected
// because of a lease. The replay cannot evaluate that again, because leases have no history.
func (x *oneShot) checkAttached(puts []*mvcc.Op, at base.Timestamp) error {
	if len(puts) == 0 {
		return nil
	}
	read := mvcc.Op{Kind: mvcc.OpRange, Span: puts[0].Span, Range: mvcc.RangeOptions{KeysOnly: true}}
	found, _, err := x.r.Range(x.ctx, []mvcc.Op{read}, at)
	switch {
	case err != nil:
		return resultLost(err, at)
	case len(found[0].KVs) == 0 || found[0].KVs[0].ModRevision != at:
		return lease.NotFound(puts[0].Lease)
	}
	return nil
}
