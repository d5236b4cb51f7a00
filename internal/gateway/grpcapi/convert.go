package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// keyResolver resolves keyspace names, so that user keys can be validated and encoded.
type keyResolver struct {
	keys   Keys
	limits *Limits
}

// space is a resolved keyspace. It converts requests to operations on that keyspace's encoded keys.
type space struct {
	*keyResolver
	id base.KeyspaceID
}

// resolve looks up a keyspace by name. An empty name means the default keyspace.
func (s *keyResolver) resolve(ctx context.Context, name string) (space, error) {
	id, err := s.keys.Keyspace(ctx, name)
	return space{s, id}, err
}

// resolveAt is like resolve, but also checks that the keyspace already had this name at the
// revision `snapshot`. It fails with a conflict if the keyspace received the name later, for
// example because it was deleted and recreated. If `snapshot` is 0, resolveAt skips the check.
func (s *keyResolver) resolveAt(ctx context.Context, name string, snapshot uint64) (space, error) {
	id, since, err := s.keys.KeyspaceSince(ctx, name)
	aligned, _ := base.Timestamp(snapshot).PrintedFrom()
	if err == nil && snapshot != 0 && uint64(since) > snapshot && since != aligned {
		err = fault.New(fault.Conflict, "keyspace %q was created at revision %d, after the snapshot at revision %d",
			name, uint64(since), snapshot).WithRemedy("restart with a new snapshot")
	}
	return space{s, id}, err
}

// snapshotOf returns the snapshot revision to pass to resolveAt. If the request sets same_keyspace,
// this is the request's revision. Otherwise it is 0, so resolveAt does not check when the keyspace
// was created.
func snapshotOf(r interface {
	GetRevision() uint64
	GetSameKeyspace() bool
}) uint64 {
	if !r.GetSameKeyspace() {
		return 0
	}
	return r.GetRevision()
}

func (s space) point(key []byte) base.Span { return base.PointSpan(keys.User(s.id, key)) }

func (s space) rangeOp(r *almanacv1.RangeRequest) (mvcc.Op, error) {
	span, err := s.span(r)
	if err != nil {
		return mvcc.Op{}, err
	}
	if r.Limit < 0 {
		return mvcc.Op{}, fault.New(fault.Invalid, "limit must not be negative, but is %d",
			r.Limit).WithRemedy("use 0 for no limit")
	}
	return mvcc.Op{Kind: mvcc.OpRange, Span: span, Range: mvcc.RangeOptions{
		Limit: r.Limit, KeysOnly: r.KeysOnly, CountOnly: r.CountOnly,
	}}, nil
}

// putOp validates and converts a put. The caller must handle the conditions if_absent and
// if_revision.
func (s space) putOp(r *almanacv1.PutRequest) (mvcc.Op, error) {
	if err := s.limits.checkKey(r.Key); err != nil {
		return mvcc.Op{}, err
	}
	if err := s.limits.checkBytes(len(r.Key) + len(r.Value)); err != nil {
		return mvcc.Op{}, err
	}
	return mvcc.Op{Kind: mvcc.OpPut, Span: s.point(r.Key), Value: r.Value, Lease: r.Lease, PrevKV: r.PrevKv}, nil
}

func (s space) deleteOp(r *almanacv1.DeleteRequest) (mvcc.Op, error) {
	span, err := s.span(r)
	if err != nil {
		return mvcc.Op{}, err
	}
	return mvcc.Op{Kind: mvcc.OpDelete, Span: span, PrevKV: r.PrevKv}, nil
}

// txnOf converts a transaction. It checks the depth first, so that a deeply nested request
// cannot overflow the stack. mvcc.Validate checks everything else.
func (s space) txnOf(r *almanacv1.TxnRequest, depth int) (*mvcc.Txn, error) {
	if depth > mvcc.MaxDepth {
		return nil, tooDeep()
	}
	compares, err := comparesOf(r.Compares, r.Condition)
	if err != nil {
		return nil, err
	}
	txn := &mvcc.Txn{Compares: make([]mvcc.Compare, len(compares))}
	for i, c := range compares {
		if txn.Compares[i], err = s.compare(c); err != nil {
			return nil, err
		}
	}
	if txn.Then, err = s.ops(r.Then, depth); err != nil {
		return nil, err
	}
	txn.Else, err = s.ops(r.Else, depth)
	return txn, err
}

// compareSpan wraps a Compare message so that it implements spanRequest.
type compareSpan struct{ *almanacv1.Compare }

func (compareSpan) GetPrefix() bool { return false }
func (compareSpan) GetToEnd() bool  { return false }

// compare converts an API Compare message to an mvcc.Compare. The Target and Relation enums have
// the same numeric values in both.
func (s space) compare(c *almanacv1.Compare) (mvcc.Compare, error) {
	span, err := s.span(compareSpan{c})
	if err != nil {
		return mvcc.Compare{}, err
	}
	if c.GetTarget() < 0 || c.GetTarget() > almanacv1.Compare_TARGET_LEASE ||
		c.GetRelation() < 0 || c.GetRelation() > almanacv1.Compare_RELATION_NOT_EQUAL {
		return mvcc.Compare{}, fault.New(fault.Invalid, "a compare has an unknown target (%d) or relation (%d)",
			c.GetTarget(), c.GetRelation())
	}
	return mvcc.Compare{
		Span: span, Target: mvcc.Target(c.GetTarget()), Relation: mvcc.Relation(c.GetRelation()),
		Number: c.GetNumber(), Value: c.GetValue(),
	}, nil
}

func (s space) ops(list []*almanacv1.Op, depth int) ([]mvcc.Op, error) {
	out := make([]mvcc.Op, len(list))
	for i, op := range list {
		var err error
		if out[i], err = s.op(op, depth); err != nil {
			return nil, err
		}
	}
	return out, nil
}

func (s space) op(op *almanacv1.Op, depth int) (mvcc.Op, error) {
	misplaced := func(what string) (mvcc.Op, error) {
		return mvcc.Op{}, fault.New(fault.Invalid, "%s must not be set on an operation inside a transaction", what).
			WithRemedy("set the field on the transaction instead; to express a condition, use a compare")
	}
	switch o := op.GetOp().(type) {
	case *almanacv1.Op_Range:
		switch r := o.Range; {
		case r.GetKeyspace() != "":
			return misplaced("keyspace")
		case r.GetConsistency() != 0 || r.GetRevision() != 0 || r.GetMaxStalenessMs() != 0 ||
			r.GetMaxVersionsBehind() != 0:
			return misplaced("consistency")
		case r.GetFromNodeId() != 0 || r.GetExplain():
			return misplaced("from_node_id or explain")
		}
		return s.rangeOp(o.Range)
	case *almanacv1.Op_Put:
		switch r := o.Put; {
		case r.GetKeyspace() != "":
			return misplaced("keyspace")
		case r.GetIfAbsent() || r.GetIfRevision() != 0:
			return misplaced("a condition")
		case r.GetRequestId() != nil:
			return misplaced("request_id")
		}
		return s.putOp(o.Put)
	case *almanacv1.Op_Delete:
		switch r := o.Delete; {
		case r.GetKeyspace() != "":
			return misplaced("keyspace")
		case r.GetRequestId() != nil:
			return misplaced("request_id")
		}
		return s.deleteOp(o.Delete)
	case *almanacv1.Op_Txn:
		switch r := o.Txn; {
		case r.GetKeyspace() != "":
			return misplaced("keyspace")
		case r.GetRequestId() != nil:
			return misplaced("request_id")
		}
		txn, err := s.txnOf(o.Txn, depth+1)
		return mvcc.Op{Kind: mvcc.OpTxn, Txn: txn}, err
	}
	return mvcc.Op{}, fault.New(fault.Invalid, "an operation of the transaction is empty")
}

func keyValue(kv *mvcc.KeyValue) *almanacv1.KeyValue {
	to := new(almanacv1.KeyValue)
	fillKeyValue(to, kv)
	return to
}

func fillKeyValue(to *almanacv1.KeyValue, kv *mvcc.KeyValue) {
	to.Key, to.Value = keys.UserKey(kv.Key), kv.Value
	to.CreateRevision, to.ModRevision = uint64(kv.CreateRevision), uint64(kv.ModRevision)
	to.Version, to.Lease = kv.Version, kv.Lease
}

// keyValues converts a list of key versions to API messages, using only two allocations.
func keyValues(kvs []mvcc.KeyValue) []*almanacv1.KeyValue {
	if len(kvs) == 0 {
		return nil
	}
	all, list := make([]almanacv1.KeyValue, len(kvs)), make([]*almanacv1.KeyValue, len(kvs))
	for i := range kvs {
		fillKeyValue(&all[i], &kvs[i])
		list[i] = &all[i]
	}
	return list
}

func rangeResponse(r *mvcc.RangeResult, revision base.Timestamp) *almanacv1.RangeResponse {
	return &almanacv1.RangeResponse{Kvs: keyValues(r.KVs), Count: r.Count, More: r.More, Revision: uint64(revision)}
}

func putResponse(r *mvcc.OpResult, revision base.Timestamp) *almanacv1.PutResponse {
	resp := &almanacv1.PutResponse{Revision: uint64(revision)}
	if len(r.Prev) > 0 {
		resp.PrevKv = keyValue(&r.Prev[0])
	}
	return resp
}

func deleteResponse(r *mvcc.OpResult, revision base.Timestamp) *almanacv1.DeleteResponse {
	return &almanacv1.DeleteResponse{Revision: uint64(revision), Deleted: r.Deleted, PrevKvs: keyValues(r.Prev)}
}

func txnResponse(r *mvcc.TxnResult, revision base.Timestamp) (*almanacv1.TxnResponse, error) {
	resp := &almanacv1.TxnResponse{
		Revision: uint64(revision), Succeeded: r.Succeeded, Results: make([]*almanacv1.OpResult, len(r.Ops)),
	}
	for i := range r.Ops {
		op, to := &r.Ops[i], &almanacv1.OpResult{}
		switch op.Kind {
		case mvcc.OpRange:
			to.Result = &almanacv1.OpResult_Range{Range: rangeResponse(&op.Range, revision)}
		case mvcc.OpPut:
			to.Result = &almanacv1.OpResult_Put{Put: putResponse(op, revision)}
		case mvcc.OpDelete:
			to.Result = &almanacv1.OpResult_Delete{Delete: deleteResponse(op, revision)}
		case mvcc.OpTxn:
			if op.Txn == nil {
				return nil, fault.New(fault.Internal, "the transaction was committed, but its result is incomplete")
			}
			inner, err := txnResponse(op.Txn, revision)
			if err != nil {
				return nil, err
			}
			to.Result = &almanacv1.OpResult_Txn{Txn: inner}
		default:
			return nil, fault.New(fault.Internal,
				"the transaction was committed, but its result has the unknown operation kind %d", op.Kind)
		}
		resp.Results[i] = to
	}
	return resp, nil
}
