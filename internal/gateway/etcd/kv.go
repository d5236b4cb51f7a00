package etcd

import (
	"context"
	"net/url"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// kvServer implements etcd's KV service.
type kvServer struct {
	*Server
	pb.UnimplementedKVServer
}

// keyspaceHeader is the gRPC metadata key with which clients select a keyspace by name. Metadata
// must be ASCII, so clients percent-encode non-ASCII names, as in a URL.
const keyspaceHeader = "almanac-keyspace"

// forSelectedKeyspace returns a KV service bound to the keyspace that the caller selected.
func (s *kvServer) forSelectedKeyspace(ctx context.Context) (*kvServer, error) {
	id, _, err := s.selectedKeyspace(ctx)
	if err != nil || id == s.keyspace {
		return s, err
	}
	server := *s.Server
	server.keyspace, server.prefixLen = id, len(keys.User(id, nil))
	return &kvServer{Server: &server}, nil
}

// selectedKeyspace returns the keyspace that the client selected with the header keyspaceHeader. A
// missing or empty header selects the default keyspace.
//
// The returned name is never empty; it is "default" in that case. Callers use the name in an
// rbac.Grant, and a Grant with an empty keyspace name applies to topics, not keys.
func (s *Server) selectedKeyspace(ctx context.Context) (id base.KeyspaceID, name string, err error) {
	names := metadata.ValueFromIncomingContext(ctx, keyspaceHeader)
	if len(names) == 0 || names[0] == "" {
		return s.keyspace, "default", nil
	}
	bounded, cancel := s.withTimeout(ctx)
	defer cancel()
	name = names[0]
	id, err = s.keys.Keyspace(bounded, name)
	if plain, bad := url.PathUnescape(name); fault.KindOf(err) == fault.NotFound && bad == nil && plain != name {
		name = plain
		id, err = s.keys.Keyspace(bounded, name)
	}
	// Bypass StatusOf, which would report NotFound as etcd's "key not found".
	if f := fault.As(err); err != nil && f.Kind == fault.NotFound {
		return 0, name, status.Error(codes.NotFound, messageWithRemedy(f))
	}
	if err != nil {
		return 0, name, StatusOf(ctx, err)
	}
	return id, name, nil
}

// Range implements pb.KVServer.
func (s *kvServer) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	s, err := s.forSelectedKeyspace(ctx)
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
	results, revision, err := s.keys.Range(bounded, []mvcc.Op{read}, 0, r.Serializable)
	if err != nil {
		return nil, readStatus(ctx, err)
	}
	return s.rangeResponse(&results[0], s.header(revision)), nil
}

// Put implements pb.KVServer.
func (s *kvServer) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	s, err := s.forSelectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkPut(r); err != nil {
		return nil, err
	}
	result, header, err := s.commit(ctx, r, mvcc.OneOp(s.putOp(r)))
	if err != nil {
		return nil, err
	}
	return s.putResponse(&result.Ops[0], header), nil
}

// DeleteRange implements pb.KVServer.
func (s *kvServer) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	s, err := s.forSelectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkDelete(r); err != nil {
		return nil, err
	}
	result, header, err := s.commit(ctx, r, mvcc.OneOp(s.deleteOp(r)))
	if err != nil {
		return nil, err
	}
	return s.deleteResponse(&result.Ops[0], header), nil
}

// Txn implements pb.KVServer. A read-only transaction bypasses the replicated log and runs as a
// snapshot read at one timestamp.
func (s *kvServer) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	s, err := s.forSelectedKeyspace(ctx)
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
		result, revision, err := s.readTxn(bounded, txn, serializable(r))
		if err != nil {
			return nil, readStatus(ctx, err)
		}
		return s.txnResponse(result, s.header(revision)), nil
	}
	result, header, err := s.commit(ctx, r, txn)
	if err != nil {
		return nil, err
	}
	return s.txnResponse(result, header), nil
}

// Compact implements pb.KVServer.
func (s *kvServer) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	s, err := s.forSelectedKeyspace(ctx)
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

// commit checks the size of a write request r and commits its transaction.
func (s *kvServer) commit(
	ctx context.Context, r proto.Message, txn *mvcc.Txn,
) (*mvcc.TxnResult, *pb.ResponseHeader, error) {
	if err := s.checkSize(r, txn); err != nil {
		return nil, nil, err
	}
	bounded, cancel := s.withTimeout(ctx)
	defer cancel()
	result, revision, err := s.keys.Txn(bounded, base.RequestAttempt{}, txn)
	if err != nil {
		return nil, nil, StatusOf(ctx, err)
	}
	return result, s.header(revision), nil
}
