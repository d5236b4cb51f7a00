package etcd

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// The functions in this file perform the checks that etcd runs on a request before it accesses any
// key. They return the same errors as etcd.

func checkRange(r *pb.RangeRequest) error {
	if len(r.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	if r.SortOrder < pb.RangeRequest_NONE || r.SortOrder > pb.RangeRequest_DESCEND ||
		r.SortTarget < pb.RangeRequest_KEY || r.SortTarget > pb.RangeRequest_VALUE {
		return rpctypes.ErrGRPCInvalidSortOption
	}
	return nil
}

func checkPut(r *pb.PutRequest) error {
	switch {
	case len(r.GetKey()) == 0:
		return rpctypes.ErrGRPCEmptyKey
	case r.IgnoreValue && len(r.Value) != 0:
		return rpctypes.ErrGRPCValueProvided
	case r.IgnoreLease && r.Lease != 0:
		return rpctypes.ErrGRPCLeaseProvided
	}
	return nil
}

func checkDelete(r *pb.DeleteRangeRequest) error {
	if len(r.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	return nil
}

// checkTxn validates a transaction. A transaction has three lists: compare, success and failure.
// None of them can have more than `budget` entries. A nested transaction gets its parent's budget,
// minus the length of the parent's longest list.
func checkTxn(r *pb.TxnRequest, budget, depth int) error {
	longest := max(len(r.GetCompare()), len(r.GetSuccess()), len(r.GetFailure()))
	if longest > budget || depth > mvcc.MaxDepth {
		return rpctypes.ErrGRPCTooManyOps
	}
	for _, c := range r.GetCompare() {
		if err := checkCompare(c); err != nil {
			return err
		}
	}
	for _, branch := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
		for _, op := range branch {
			if err := checkOp(op, budget-longest, depth); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkOp(op *pb.RequestOp, budget, depth int) error {
	switch u := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return checkRange(u.RequestRange)
	case *pb.RequestOp_RequestPut:
		return checkPut(u.RequestPut)
	case *pb.RequestOp_RequestDeleteRange:
		return checkDelete(u.RequestDeleteRange)
	case *pb.RequestOp_RequestTxn:
		return checkTxn(u.RequestTxn, budget, depth+1)
	}
	return rpctypes.ErrGRPCKeyNotFound // etcd returns this error for an empty operation
}

// checkCompare validates a compare. It rejects a compare whose Target or Result is not defined in
// this API version. etcd instead treats that compare as true, which would leave the transaction
// unprotected.
func checkCompare(c *pb.Compare) error {
	if len(c.GetKey()) == 0 {
		return rpctypes.ErrGRPCEmptyKey
	}
	if c.Result < pb.Compare_EQUAL || c.Result > pb.Compare_NOT_EQUAL ||
		c.Target < pb.Compare_VERSION || c.Target > pb.Compare_LEASE {
		return status.Error(codes.InvalidArgument,
			"a compare uses a target or relation that this API version does not support")
	}
	return nil
}

// checkWrites rejects a transaction that writes a key twice or has too many operations. It uses
// mvcc.Validate for this. Call checkTxn first.
func checkWrites(txn *mvcc.Txn) error {
	switch err := mvcc.Validate(txn); fault.KindOf(err) {
	case 0:
		return nil
	case fault.TooLarge:
		return rpctypes.ErrGRPCTooManyOps
	default:
		return rpctypes.ErrGRPCDuplicateKey
	}
}

// checkSize returns an error if a write request, or a key that it writes, is too large. Both cases
// use etcd's error "request is too large", because etcd has no error for an oversized key.
func (s *Server) checkSize(r proto.Message, txn *mvcc.Txn) error {
	if proto.Size(r) > s.maxRequest || s.hasOversizedKey(txn) {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	return nil
}

func (s *Server) hasOversizedKey(txn *mvcc.Txn) bool {
	return txn.Any(func(op *mvcc.Op) bool { return op.Kind == mvcc.OpPut && len(op.Span.Start)-s.prefixLen > s.maxKey })
}
