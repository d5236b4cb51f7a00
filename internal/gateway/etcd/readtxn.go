package etcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// writes reports whether txn contains a put or a delete in any branch.
func writes(txn *mvcc.Txn) bool {
	return txn.Any(func(op *mvcc.Op) bool { return op.Kind == mvcc.OpPut || op.Kind == mvcc.OpDelete })
}

// serializable reports whether the nearest replica may serve a read-only transaction. This requires
// that every operation is a read with etcd's serializable flag. A transaction without operations
// does not qualify.
func serializable(r *pb.TxnRequest) bool {
	for _, branch := range [...][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range branch {
			if rr := op.GetRequestRange(); rr == nil || !rr.Serializable {
				return false
			}
		}
	}
	return len(r.Success)+len(r.Failure) > 0
}

// readTxn evaluates a read-only transaction at one timestamp. It first reads the keys that the
// compares need, and then runs only the selected branch. The transaction may therefore span several
// ranges. The branch that is not selected costs nothing and cannot cause an error.
func (s *Server) readTxn(ctx context.Context, txn *mvcc.Txn, local bool) (*mvcc.TxnResult, base.Timestamp, error) {
	var at base.Timestamp
	read := func(reads []mvcc.Op) (results []mvcc.RangeResult, err error) {
		for i := range reads {
			if own := reads[i].Range.At; at != 0 && own > at {
				return nil, fault.New(fault.FutureRevision, "revision %d is newer than the transaction's revision %d",
					own, at)
			}
		}
		results, at, err = s.keys.Range(ctx, reads, at, local)
		return results, err
	}
	e, err := mvcc.Evaluate(txn, read)
	if err == nil {
		err = e.Finish(0, read)
	}
	// The transaction read nothing, but the response needs a revision. Read an arbitrary key to get
	// one.
	if err == nil && at == 0 {
		_, err = read(s.probeRead())
	}
	if err != nil {
		return nil, 0, err
	}
	return e.Result, at, nil
}

// probeRead returns a cheap read of an arbitrary key.
func (s *Server) probeRead() []mvcc.Op {
	return []mvcc.Op{{Kind: mvcc.OpRange, Span: s.span([]byte{0}, nil), Range: mvcc.RangeOptions{CountOnly: true}}}
}
