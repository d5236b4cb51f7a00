package etcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// kvServer implements etcd's KV service.
type kvServer struct {
	*Server
	pb.UnimplementedKVServer
}

// Range implements pb.KVServer.
func (k *kvServer) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	s, _, err := k.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkRange(r); err != nil {
		return nil, err
	}
	read := s.rangeOp(r)
	// Outside a transaction, a negative revision means the latest one.
	read.Range.At = lowerRevision(r.Revision)
	bounded, cancel := s.withTimeout(ctx)
	defer cancel()
	// A list in progress proves that its revision is aligned, which spares each page a scan.
	if at, printed := read.Range.At.PrintedFrom(); printed && s.remainders.has(at, read.Span) {
		read.Range.At = at
	}
	if err := router.ResolveRead(bounded, s.keys, read.Span, &read.Range); err != nil {
		return nil, readStatus(ctx, err)
	}
	evaluate := s.read
	if read.Range.InOrder() && !read.Span.IsPoint() {
		evaluate = s.readPage
	}
	result, revision, err := evaluate(bounded, read, 0, r.Serializable)
	if err != nil {
		return nil, readStatus(ctx, err)
	}
	return s.rangeResponse(result, s.readHeader(revision)), nil
}

// read is like Keys.Range, for a single read.
func (s *Server) read(
	ctx context.Context, read mvcc.Op, at base.Timestamp, local bool,
) (*mvcc.RangeResult, base.Timestamp, error) {
	results, revision, err := s.keys.Range(ctx, []mvcc.Op{read}, at, local)
	if err != nil {
		return nil, 0, err
	}
	return &results[0], revision, nil
}

// Put implements pb.KVServer.
func (k *kvServer) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	s, _, err := k.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkPut(r); err != nil {
		return nil, err
	}
	result, header, err := s.commit(ctx, base.RequestID{}, r, mvcc.OneOp(s.putOp(r)))
	if err != nil {
		return nil, err
	}
	return s.putResponse(&result.Ops[0], header), nil
}

// DeleteRange implements pb.KVServer.
func (k *kvServer) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	s, _, err := k.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkDelete(r); err != nil {
		return nil, err
	}
	result, header, err := s.commit(ctx, base.RequestID{}, r, mvcc.OneOp(s.deleteOp(r)))
	if err != nil {
		return nil, err
	}
	return s.deleteResponse(&result.Ops[0], header), nil
}

// Txn implements pb.KVServer. A read-only transaction bypasses the replicated log and runs as a
// snapshot read at one timestamp.
func (k *kvServer) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	s, _, err := k.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkTxn(r, MaxTxnOps, 1); err != nil {
		return nil, err
	}
	txn := s.txn(r)
	if err := checkWrites(txn); err != nil {
		return nil, err
	}
	if !writes(txn) {
		bounded, cancel := s.withTimeout(ctx)
		defer cancel()
		if err := router.ResolveTxn(bounded, s.keys, txn); err != nil {
			return nil, readStatus(ctx, err)
		}
		result, revision, err := s.readTxn(bounded, txn, serializable(r))
		if err != nil {
			return nil, readStatus(ctx, err)
		}
		return s.txnResponse(result, s.readHeader(revision)), nil
	}
	result, header, err := s.commit(ctx, base.RequestID{}, r, txn)
	if err != nil {
		return nil, err
	}
	return s.txnResponse(result, header), nil
}

// Compact implements pb.KVServer.
func (k *kvServer) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	s, _, err := k.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	if r.Revision <= 0 {
		return nil, rpctypes.ErrGRPCCompacted // a revision of 0 or less is older than any stored version
	}
	bounded, cancel := s.withTimeout(ctx)
	defer cancel()
	revision, err := s.keys.Compact(bounded, s.keyspace, base.Timestamp(r.Revision))
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	return &pb.CompactionResponse{Header: s.header(revision)}, nil
}

// commit checks the size of a write request r and commits its transaction. The ID is optional.
func (s *Server) commit(
	ctx context.Context, id base.RequestID, r proto.Message, txn *mvcc.Txn,
) (*mvcc.TxnResult, *pb.ResponseHeader, error) {
	if err := s.checkSize(r, txn); err != nil {
		return nil, nil, err
	}
	bounded, cancel := s.withTimeout(ctx)
	defer cancel()
	if err := router.ResolveTxn(bounded, s.keys, txn); err != nil {
		return nil, nil, StatusOf(ctx, err)
	}
	if txn.UsesLeases() {
		user, err := s.authorizer.LeaseUser(ctx, s.keyspaceName)
		if err != nil {
			return nil, nil, StatusOf(ctx, err)
		}
		txn.SetLeaseUser(user.Owner)
	}
	result, revision, err := s.keys.Txn(bounded, base.RequestAttempt{Request: id}, txn)
	if err != nil {
		s.authorizer.AuditLeaseError(ctx, s.keyspaceName, err)
		if txn.Any((*mvcc.Op).DeletesSpan) { // the request itself is small, as that of a read is
			return nil, nil, readStatus(ctx, err)
		}
		return nil, nil, StatusOf(ctx, err)
	}
	return result, s.header(revision), nil
}
