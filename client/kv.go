package client

import (
	"bytes"
	"context"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// KV reads and writes the keys of a keyspace.
type KV struct {
	c        *Client
	keyspace string
	patience transport.Patience
	urgent   bool // see transport.Call.Urgent
}

// KeyValue is one version of a key.
type KeyValue struct {
	Key            []byte
	Value          []byte
	CreateRevision uint64 // revision in which the key was created
	ModRevision    uint64 // revision of this version
	Version        int64  // number of writes since the key was created, starting at 1
	Lease          int64  // the lease that the key is attached to; 0 means none
}

// Span selects keys. Create it with Key, Prefix, Between or From, which copy their arguments.
type Span struct {
	key, end      []byte
	prefix, toEnd bool
}

// Key selects one key.
func Key(key []byte) Span { return Span{key: bytes.Clone(key)} }

// Prefix selects all keys that start with prefix. An empty prefix selects all keys, but a
// delete refuses it, because it may come from an unset variable. To delete all keys, use From(nil).
func Prefix(prefix []byte) Span { return Span{key: bytes.Clone(prefix), prefix: true} }

// Between selects the keys from start (inclusive) to end (exclusive).
func Between(start, end []byte) Span { return Span{key: bytes.Clone(start), end: bytes.Clone(end)} }

// From selects start and all keys after it.
func From(start []byte) Span { return Span{key: bytes.Clone(start), toEnd: true} }

// RangeOptions are the settings of a range read.
type RangeOptions struct {
	Limit     int64 // maximum number of keys to return; 0 means no limit
	KeysOnly  bool
	CountOnly bool
}

// RangeResult is the result of a range read.
type RangeResult struct {
	KVs      []KeyValue // in key order
	Count    int64      // number of keys in the span, ignoring the limit
	More     bool       // the span has more keys than the limit allowed to be returned
	Revision uint64     // the revision of the state that was read
}

// DeleteResult is the result of Delete.
type DeleteResult struct {
	Revision uint64
	Deleted  int64
}

// getCall holds all protobuf messages of one get, so that they need only one allocation. putCall
// does the same for a put. Both are reused through a sync.Pool.
type getCall struct {
	call    almanacv1.StreamCall
	wrap    almanacv1.StreamCall_Get
	request almanacv1.GetRequest
}

type putCall struct {
	call    almanacv1.StreamCall
	wrap    almanacv1.StreamCall_Put
	request almanacv1.PutRequest
	id      almanacv1.RequestId
}

var getCalls = sync.Pool{New: func() any {
	g := new(getCall)
	g.wrap.Get = &g.request
	g.call.Request = &g.wrap
	return g
}}

var putCalls = sync.Pool{New: func() any {
	p := new(putCall)
	p.wrap.Put = &p.request
	p.request.RequestId = &p.id
	p.call.Request = &p.wrap
	return p
}}

// Get returns the current version of a key, or nil if the key does not exist. Read options can
// select an older version.
func (kv *KV) Get(ctx context.Context, key []byte, options ...ReadOption) (*KeyValue, error) {
	o := mergeReadOptions(options)
	g := getCalls.Get().(*getCall)
	r := &g.request
	r.Keyspace, r.Key, r.SameKeyspace = kv.keyspace, key, o.snapshot
	r.Consistency, r.Revision, r.MaxStalenessMs, r.MaxVersionsBehind = o.consistency, o.revision, o.staleness, o.behind
	r.FromNodeId, r.Explain = o.from.node(), o.info != nil
	reply, err := kv.roundTrip(ctx, nil, o.source(), key, &g.call)
	r.Key, g.call.TimeoutMs = nil, 0
	getCalls.Put(g)
	if err != nil {
		return nil, err
	}
	o.explain(reply.GetGet().GetInfo())
	return keyValuePointer(reply.GetGet().GetKv()), nil
}

// Range reads the keys of a span.
func (kv *KV) Range(ctx context.Context, span Span, options RangeOptions, read ...ReadOption) (*RangeResult, error) {
	r, o := span.rangeRequest(options), mergeReadOptions(read)
	r.Keyspace = kv.keyspace
	r.Consistency, r.Revision, r.MaxStalenessMs, r.MaxVersionsBehind = o.consistency, o.revision, o.staleness, o.behind
	r.FromNodeId, r.Explain = o.from.node(), o.info != nil
	to := o.source()
	if to == Auto && o.consistency == 0 {
		to = Leader // the leader determines the read revision
	}
	reply, err := kv.roundTrip(ctx, nil, to, span.key,
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Range{Range: r}})
	if err != nil {
		return nil, err
	}
	o.explain(reply.GetRange().GetInfo())
	return rangeResult(reply.GetRange()), nil
}

// Put writes a key and returns the revision of the write.
func (kv *KV) Put(ctx context.Context, key, value []byte) (revision uint64, err error) {
	return kv.put(ctx, key, value, false, 0)
}

// PutIfAbsent writes a key only if it does not exist. Otherwise it fails with
// ReasonCompareFailed.
func (kv *KV) PutIfAbsent(ctx context.Context, key, value []byte) (revision uint64, err error) {
	return kv.put(ctx, key, value, true, 0)
}

// CompareAndPut is a compare-and-swap: it writes a key only if the key's ModRevision equals `last`.
// If `last` is 0, the key must not exist. If the condition is false, the call fails with
// ReasonCompareFailed.
func (kv *KV) CompareAndPut(ctx context.Context, key, value []byte, last uint64) (revision uint64, err error) {
	return kv.put(ctx, key, value, last == 0, last)
}

func (kv *KV) put(ctx context.Context, key, value []byte, absent bool, last uint64) (uint64, error) {
	p := putCalls.Get().(*putCall)
	r := &p.request
	r.Keyspace, r.Key, r.Value, r.IfAbsent, r.IfRevision = kv.keyspace, key, value, absent, last
	reply, err := kv.roundTrip(ctx, &p.id, Leader, key, &p.call)
	r.Key, r.Value, p.call.TimeoutMs, p.id.Number, p.id.Again = nil, nil, 0, 0, false
	putCalls.Put(p)
	if err != nil {
		return 0, err
	}
	return reply.GetPut().GetRevision(), nil
}

// Delete deletes the keys of a span.
func (kv *KV) Delete(ctx context.Context, span Span) (DeleteResult, error) {
	r := span.deleteRequest()
	if err := checkDelete(r); err != nil {
		return DeleteResult{}, err
	}
	r.Keyspace, r.RequestId = kv.keyspace, new(almanacv1.RequestId)
	reply, err := kv.roundTrip(ctx, r.RequestId, Leader, span.key,
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Delete{Delete: r}})
	if err != nil {
		return DeleteResult{}, err
	}
	d := reply.GetDelete()
	return DeleteResult{Revision: d.GetRevision(), Deleted: d.GetDeleted()}, nil
}

// roundTrip makes a KV call on the shared stream, with retries. The error is nil or an *Error.
//
// For a write, `id` points to the request ID field of `call`, and roundTrip fills in that field.
// For a read, `id` is nil.
//
// The call is routed to the range that holds `key`, and `to` selects one of its replicas. If the
// client does not know which node has that replica, it uses another node.
func (kv *KV) roundTrip(
	ctx context.Context, id *almanacv1.RequestId, to ReadSource, key []byte, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, error) {
	a := transport.Call{
		Pool: kv.c.pool, ID: id, Patience: kv.patience, Urgent: kv.urgent || call.GetTurn() != nil,
		Target: transport.KeyTarget(kv.keyspace, key, transport.Source(to)),
	}
	if id != nil && call.GetTurn() == nil { // a reservation has a request ID, but writes nothing
		a.Class = retry.Deduplicated
	}
	return a.RoundTrip(ctx, call)
}

func (s Span) rangeRequest(o RangeOptions) *almanacv1.RangeRequest {
	return &almanacv1.RangeRequest{
		Key: s.key, End: s.end, Prefix: s.prefix, ToEnd: s.toEnd,
		Limit: o.Limit, KeysOnly: o.KeysOnly, CountOnly: o.CountOnly,
	}
}

func (s Span) deleteRequest() *almanacv1.DeleteRequest {
	return &almanacv1.DeleteRequest{Key: s.key, End: s.end, Prefix: s.prefix, ToEnd: s.toEnd}
}

func keyValue(p *almanacv1.KeyValue) KeyValue {
	return KeyValue{
		Key: p.GetKey(), Value: p.GetValue(),
		CreateRevision: p.GetCreateRevision(), ModRevision: p.GetModRevision(),
		Version: p.GetVersion(), Lease: p.GetLease(),
	}
}

func keyValuePointer(p *almanacv1.KeyValue) *KeyValue {
	if p == nil {
		return nil
	}
	kv := keyValue(p)
	return &kv
}

func rangeResult(p *almanacv1.RangeResponse) *RangeResult {
	r := &RangeResult{Count: p.GetCount(), More: p.GetMore(), Revision: p.GetRevision()}
	r.KVs = make([]KeyValue, len(p.GetKvs()))
	for i, kv := range p.GetKvs() {
		r.KVs[i] = keyValue(kv)
	}
	return r
}

// checkDelete rejects the deletion of an empty prefix.
func checkDelete(r *almanacv1.DeleteRequest) error {
	if r.GetPrefix() && len(r.GetKey()) == 0 {
		return rpcerr.Invalid("the prefix of a delete must not be empty; to delete all keys, use From(nil)")
	}
	return nil
}
