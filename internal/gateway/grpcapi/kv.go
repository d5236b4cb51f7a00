package grpcapi

import (
	"cmp"
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// kvServer implements the gRPC service KV. It embeds UnsafeKVServer rather than
// UnimplementedKVServer, so that a missing method is a compile error.
//
// Unary calls and calls on a stream share the unexported methods of kvServer. Those methods return
// *fault.Error values instead of gRPC statuses.
type kvServer struct {
	almanacv1.UnsafeKVServer
	*errorEncoder
	*keyResolver
	oracle     interface{ OracleTime() int64 }
	authorizer *auth.Authorizer
	watches    Watches
	memory     *admission.MemoryLimiter
	stopping   context.Context
	workers    workerPool
	// publisher and txns handle the publish and transaction calls that arrive on a KV stream.
	publisher *eventsServer
	txns      *transactionsServer
}

// Get implements almanacv1.KVServer.
func (s *kvServer) Get(ctx context.Context, r *almanacv1.GetRequest) (*almanacv1.GetResponse, error) {
	resp, err := s.get(ctx, r)
	return resp, s.status(err)
}

// Range implements almanacv1.KVServer.
func (s *kvServer) Range(ctx context.Context, r *almanacv1.RangeRequest) (*almanacv1.RangeResponse, error) {
	resp, err := s.scan(ctx, r)
	return resp, s.status(err)
}

// Put implements almanacv1.KVServer.
func (s *kvServer) Put(ctx context.Context, r *almanacv1.PutRequest) (*almanacv1.PutResponse, error) {
	resp, err := s.put(ctx, r)
	return resp, s.status(err)
}

// Delete implements almanacv1.KVServer.
func (s *kvServer) Delete(ctx context.Context, r *almanacv1.DeleteRequest) (*almanacv1.DeleteResponse, error) {
	resp, err := s.delete(ctx, r)
	return resp, s.status(err)
}

// Txn implements almanacv1.KVServer.
func (s *kvServer) Txn(ctx context.Context, r *almanacv1.TxnRequest) (*almanacv1.TxnResponse, error) {
	resp, err := s.txn(ctx, r)
	return resp, s.status(err)
}

func (s *kvServer) get(ctx context.Context, r *almanacv1.GetRequest) (*almanacv1.GetResponse, error) {
	in, err := s.resolveAt(ctx, r.Keyspace, snapshotOf(r))
	if err != nil {
		return nil, err
	}
	if err := s.limits.checkKey(r.Key); err != nil {
		return nil, err
	}
	req, err := readRequest(r)
	if err != nil {
		return nil, err
	}
	req.Reads = []wire.Read{{Span: in.point(r.Key)}}
	if req.At, err = s.keys.ResolveRevision(ctx, req.At, req.Reads[0].Span); err != nil {
		return nil, err
	}
	reply, err := s.keys.Read(ctx, req)
	return getResponse(&req, &reply, err)
}

func getResponse(req *wire.ReadRequest, reply *wire.ReadReply, err error) (*almanacv1.GetResponse, error) {
	res, revision, err := singleResult(reply, err)
	if err != nil {
		return nil, err
	}
	resp := &almanacv1.GetResponse{Revision: uint64(revision), Info: readInfo(req, reply.Info)}
	if len(res.KVs) > 0 {
		resp.Kv = keyValue(&res.KVs[0])
	}
	return resp, nil
}

// beginGet starts a get without blocking. When the get finishes, the callback `done` is called
// exactly once with the response. The callback must not block. If beginGet returns false, it has
// started nothing, and the caller must use the blocking method kvServer.get instead.
func (s *kvServer) beginGet(
	ctx context.Context, timeout time.Duration, r *almanacv1.GetRequest, done func(*almanacv1.GetResponse, error),
) bool {
	id, known := s.keys.KnownKeyspace(r.Keyspace)
	if !known || s.limits.checkKey(r.Key) != nil {
		return false
	}
	req, err := readRequest(r)
	if err != nil || !req.Newest || req.From != 0 || req.Explain {
		return false
	}
	req.Reads = []wire.Read{{Span: space{s.keyResolver, id}.point(r.Key)}}
	return s.keys.BeginRead(ctx, timeout, req, func(reply wire.ReadReply, err error) {
		done(getResponse(nil, &reply, err))
	})
}

func (s *kvServer) scan(ctx context.Context, r *almanacv1.RangeRequest) (*almanacv1.RangeResponse, error) {
	id, since, err := s.keys.KeyspaceSince(ctx, r.Keyspace)
	if err != nil {
		return nil, err
	}
	op, err := space{s.keyResolver, id}.rangeOp(r)
	if err != nil {
		return nil, err
	}
	req, err := readRequest(r)
	if err != nil {
		return nil, err
	}
	req.Reads = []wire.Read{{Span: op.Span, Options: op.Range}}
	if req.At, err = s.keys.ResolveRevision(ctx, req.At, op.Span); err != nil {
		return nil, err
	}
	reply, err := s.keys.Read(ctx, req)
	if err == nil && req.Newest && reply.At < max(1, reply.GCThreshold) {
		// A read in Newest mode returns the revision of the range's last write. That revision is
		// below the GC threshold here, so the client could not read at it later. Repeat the read at
		// a fresh timestamp, which gives the client a usable revision.
		req.Newest, req.Age, req.Behind = false, 0, 0
		reply, err = s.keys.Read(ctx, req)
	}
	res, revision, err := singleResult(&reply, err)
	if err != nil {
		return nil, err
	}
	if r.Revision == 0 { // a watch cannot start earlier, and no client has written a key before
		revision = max(revision, since)
	}
	resp := rangeResponse(&res, revision)
	resp.Info = readInfo(&req, reply.Info)
	return resp, nil
}

// singleResult extracts the result and its revision from the reply to a single read. A read in
// Newest mode does not get a timestamp from the oracle that could serve as the revision. The
// revision is therefore the maximum of the range's last timestamp (reply.At) and the revisions of
// the returned keys.
func singleResult(reply *wire.ReadReply, err error) (mvcc.RangeResult, base.Timestamp, error) {
	if err != nil {
		return mvcc.RangeResult{}, 0, err
	}
	if len(reply.Results) != 1 {
		return mvcc.RangeResult{}, 0, fault.New(fault.Internal,
			"a read with one operation returned %d results instead of one", len(reply.Results))
	}
	revision := reply.At
	for i := range reply.Results[0].KVs {
		revision = max(revision, reply.Results[0].KVs[i].ModRevision)
	}
	return reply.Results[0], revision, nil
}

func (s *kvServer) put(ctx context.Context, r *almanacv1.PutRequest) (*almanacv1.PutResponse, error) {
	in, err := s.resolve(ctx, r.Keyspace)
	if err != nil {
		return nil, err
	}
	txn, by, err := in.putTxn(r)
	if err == nil {
		err = router.ResolveCompares(ctx, s.keys, txn.Compares)
	}
	if err == nil && r.Lease != 0 {
		err = s.restrictLeases(ctx, r.Keyspace, txn)
	}
	if err != nil {
		return nil, err
	}
	res, revision, err := s.keys.Txn(ctx, by, txn)
	s.authorizer.AuditLeaseError(ctx, cmp.Or(r.Keyspace, "default"), err)
	return putResponder(r, txn)(res, revision, err)
}

// restrictLeases makes a transaction fail if it uses a key lease that the caller may not use.
func (s *kvServer) restrictLeases(ctx context.Context, keyspace string, txn *mvcc.Txn) error {
	if !txn.UsesLeases() {
		return nil
	}
	user, err := s.authorizer.LeaseUser(ctx, cmp.Or(keyspace, "default"))
	txn.SetLeaseUser(user.Owner)
	return err
}

// beginPut starts a put without blocking. Its callback and its result work as in beginGet.
func (s *kvServer) beginPut(
	ctx context.Context, timeout time.Duration, r *almanacv1.PutRequest, done func(*almanacv1.PutResponse, error),
) bool {
	id, known := s.keys.KnownKeyspace(r.Keyspace)
	_, printed := base.Timestamp(r.IfRevision).PrintedFrom()
	if !known || r.Lease != 0 || printed { // a lease may be in another range, and a printed revision needs a read
		return false
	}
	txn, by, err := space{s.keyResolver, id}.putTxn(r)
	if err != nil {
		return false
	}
	respond := putResponder(r, txn)
	return s.keys.BeginTxn(ctx, timeout, by, txn, func(res *mvcc.TxnResult, revision base.Timestamp, err error) {
		done(respond(res, revision, err))
	})
}

func (s space) putTxn(r *almanacv1.PutRequest) (*mvcc.Txn, base.RequestAttempt, error) {
	by, err := attemptOf(r.RequestId)
	if err != nil {
		return nil, by, err
	}
	op, err := s.putOp(r)
	if err != nil {
		return nil, by, err
	}
	txn := mvcc.OneOp(op)
	switch {
	case r.IfAbsent && r.IfRevision != 0:
		return nil, by, fault.New(fault.Invalid, "if_absent and if_revision are both set").
			WithRemedy("set only one of them")
	case r.IfAbsent:
		txn.Compares = []mvcc.Compare{{Span: op.Span, Target: mvcc.TargetCreate, Relation: mvcc.Equal}}
	case r.IfRevision > uint64(base.MaxTimestamp):
		return nil, by, fault.New(fault.Invalid, "if_revision %d is not a valid revision", r.IfRevision)
	case r.IfRevision != 0:
		txn.Compares = []mvcc.Compare{
			{Span: op.Span, Target: mvcc.TargetMod, Relation: mvcc.Equal, Number: int64(r.IfRevision)},
		}
	}
	return txn, by, nil
}

// attemptOf converts a request ID from the API. The ID is optional; for nil, attemptOf returns the
// zero value.
func attemptOf(id *almanacv1.RequestId) (base.RequestAttempt, error) {
	if id == nil {
		return base.RequestAttempt{}, nil
	}
	if id.ClientId == 0 || id.Number == 0 {
		return base.RequestAttempt{}, fault.New(fault.Invalid, "client_id and number of a request ID must not be 0").
			WithRemedy("set both, or omit the request ID")
	}
	return base.RequestAttempt{Request: base.RequestID{Client: id.ClientId, Number: id.Number}, IsRetry: id.Again}, nil
}

// putResponder returns a function that builds a PutResponse from the result of txn, the transaction
// that performs the put. If the put's condition was false, the function returns a
// fault.CompareFailed error.
func putResponder(
	r *almanacv1.PutRequest, txn *mvcc.Txn,
) func(*mvcc.TxnResult, base.Timestamp, error) (*almanacv1.PutResponse, error) {
	return func(res *mvcc.TxnResult, revision base.Timestamp, err error) (*almanacv1.PutResponse, error) {
		if err == nil {
			err = checkResultShape(txn, res)
		}
		switch {
		case err != nil:
			return nil, err
		case res.Succeeded:
			return putResponse(&res.Ops[0], revision), nil
		case r.IfAbsent:
			return nil, fault.New(fault.CompareFailed, "the key exists").
				WithRemedy("to overwrite it, omit the condition")
		}
		return nil, fault.New(fault.CompareFailed, "the key's revision is not %d", r.IfRevision).
			WithRemedy("read the key again, and retry with its current revision if the write still applies")
	}
}

func (s *kvServer) delete(ctx context.Context, r *almanacv1.DeleteRequest) (*almanacv1.DeleteResponse, error) {
	in, err := s.resolve(ctx, r.Keyspace)
	if err != nil {
		return nil, err
	}
	op, err := in.deleteOp(r)
	if err != nil {
		return nil, err
	}
	res, revision, err := s.commit(ctx, r.RequestId, mvcc.OneOp(op))
	if err != nil {
		return nil, err
	}
	return deleteResponse(&res.Ops[0], revision), nil
}

func (s *kvServer) txn(ctx context.Context, r *almanacv1.TxnRequest) (*almanacv1.TxnResponse, error) {
	in, err := s.resolve(ctx, r.Keyspace)
	if err != nil {
		return nil, err
	}
	if err := s.limits.checkRequest(r); err != nil {
		return nil, err
	}
	txn, err := in.txnOf(r, 1)
	if err != nil {
		return nil, err
	}
	if err := mvcc.Validate(txn); err != nil {
		return nil, err
	}
	if err := s.restrictLeases(ctx, r.Keyspace, txn); err != nil {
		return nil, err
	}
	if err := router.ResolveTxn(ctx, s.keys, txn); err != nil {
		return nil, err
	}
	if isReadOnly(txn) {
		results, at, err := s.keys.Range(ctx, txn.Then, 0, false)
		if err != nil {
			return nil, err
		}
		res := &mvcc.TxnResult{Succeeded: true, Ops: make([]mvcc.OpResult, len(results))}
		for i := range results {
			res.Ops[i] = mvcc.OpResult{Kind: mvcc.OpRange, Range: results[i]}
		}
		return txnResponse(res, at)
	}
	res, revision, err := s.commit(ctx, r.RequestId, txn)
	if err != nil {
		s.authorizer.AuditLeaseError(ctx, cmp.Or(r.Keyspace, "default"), err)
		return nil, err
	}
	return txnResponse(res, revision)
}

// isReadOnly reports whether a transaction contains only unconditional reads. The server can run a
// read-only transaction at a single timestamp, without writing to the log.
func isReadOnly(txn *mvcc.Txn) bool {
	if len(txn.Compares) > 0 {
		return false
	}
	for i := range txn.Then {
		if txn.Then[i].Kind != mvcc.OpRange {
			return false
		}
	}
	return true
}

// commit commits a transaction, and checks that the result has one entry per executed operation.
func (s *kvServer) commit(
	ctx context.Context, id *almanacv1.RequestId, txn *mvcc.Txn,
) (*mvcc.TxnResult, base.Timestamp, error) {
	by, err := attemptOf(id)
	if err != nil {
		return nil, 0, err
	}
	res, revision, err := s.keys.Txn(ctx, by, txn)
	if err == nil {
		err = checkResultShape(txn, res)
	}
	return res, revision, err
}

// checkResultShape checks that res has one result for each operation in the executed branch (Then
// or Else) of txn.
func checkResultShape(txn *mvcc.Txn, res *mvcc.TxnResult) error {
	ops := txn.Then
	if res != nil && !res.Succeeded {
		ops = txn.Else
	}
	if res == nil || len(res.Ops) != len(ops) {
		return fault.New(fault.Internal, "the transaction was committed, but its result does not match its operations")
	}
	return nil
}
