package grpcapi

import (
	"bytes"
	"cmp"
	"context"
	"reflect"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

func logical(key string) []byte { return keys.User(base.DefaultKeyspace, []byte(key)) }

func TestReadsByConsistency(t *testing.T) {
	var wg wire.ReadRequest
	kv := mvcc.KeyValue{Key: logical("k"), Value: []byte("v"), CreateRevision: 3, ModRevision: 4, Version: 2}
	kvs := almanacv1.NewKVClient(serve(t,
		&routes{read: func(_ context.Context, req wire.ReadRequest) (wire.ReadReply, error) {
			wg = req
			wg.Reads = nil
			return wire.ReadReply{
				At: cmp.Or(req.At, 100), Results: []mvcc.RangeResult{{KVs: []mvcc.KeyValue{kv}, Count: 9, More: true}},
			}, nil
		}}, Limits{}))
	newest := wire.ReadRequest{Newest: true}
	bounded, versions := wire.ReadRequest{Newest: true, Age: 5 * time.Millisecond}, wire.ReadRequest{Newest: true,
		Behind: 3}
	for _, c := range []struct {
		name        string
		consistency almanacv1.Consistency
		revision    uint64
		staleness   int64
		behind      uint32
		ask         wire.ReadRequest
		refused     bool
	}{
		{name: "default", ask: newest},
		{name: "linearizable", consistency: 1, ask: newest},
		{name: "revision", revision: 7, ask: wire.ReadRequest{At: 7}},
		{name: "at", consistency: 2, revision: 7, ask: wire.ReadRequest{At: 7}},
		{name: "local", consistency: 4, ask: wire.ReadRequest{Local: true}},
		{name: "bounded", consistency: 3, staleness: 5, ask: bounded},
		{name: "versions", consistency: 5, behind: 3, ask: versions},
		{name: "bounded by 0", consistency: 3, refused: true},
		{name: "bounded below 0", consistency: 3, staleness: -5, refused: true},
		{name: "bounded by years", consistency: 3, staleness: 1 << 40, refused: true},
		{name: "bounded at a revision", consistency: 3, staleness: 5, revision: 7, refused: true},
		{name: "0 versions", consistency: 5, refused: true},
		{name: "a million versions", consistency: 5, behind: 1e6, refused: true},
		{name: "versions at a revision", consistency: 5, behind: 3, revision: 7, refused: true},
		{name: "versions alone", behind: 3, refused: true},
		{name: "at nothing", consistency: 2, refused: true},
		{name: "local at", consistency: 4, revision: 7, refused: true},
		{name: "staleness alone", staleness: 7, refused: true},
		{name: "unknown", consistency: 9, refused: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			get, getErr := kvs.Get(testContext(t), &almanacv1.GetRequest{
				Key: []byte("k"), Consistency: c.consistency, Revision: c.revision, MaxStalenessMs: c.staleness,
				MaxVersionsBehind: c.behind})
			askedGet := wg
			scan, scanErr := kvs.Range(testContext(t), &almanacv1.RangeRequest{
				Key: []byte("k"), Consistency: c.consistency, Revision: c.revision, MaxStalenessMs: c.staleness,
				MaxVersionsBehind: c.behind})
			if c.refused {
				wantReason(t, getErr, fault.Invalid)
				wantReason(t, scanErr, fault.Invalid)
				return
			}
			if getErr != nil || scanErr != nil {
				t.Fatal(getErr, scanErr)
			}
			want := cmp.Or(c.revision, 100)
			if !reflect.DeepEqual(askedGet, c.ask) || !reflect.DeepEqual(wg, c.ask) || get.Revision != want ||
				scan.Revision != want {
				t.Fatalf("asked %+v and %+v, revisions %d and %d", askedGet, wg, get.Revision, scan.Revision)
			}
			if string(get.Kv.Key) != "k" || get.Kv.Version != 2 || string(scan.Kvs[0].Key) != "k" ||
				scan.Count != 9 || !scan.More {
				t.Fatalf("got %v and %v", get, scan)
			}
		})
	}
}

// A client may issue further reads at the revision of a response, so that revision must not be
// below the GC threshold, even if the range has had no recent writes.
func TestRangeReturnsRevisionAboveGCThreshold(t *testing.T) {
	kvs := almanacv1.NewKVClient(serve(t,
		&routes{read: func(_ context.Context, req wire.ReadRequest) (wire.ReadReply, error) {
			if req.Newest {
				return wire.ReadReply{At: 7, GCThreshold: 50, Results: make([]mvcc.RangeResult, 1)}, nil
			}
			return wire.ReadReply{At: 100, GCThreshold: 50, Results: make([]mvcc.RangeResult, 1)}, nil
		}}, Limits{}))
	r, err := kvs.Range(testContext(t), &almanacv1.RangeRequest{Key: []byte("k")})
	if err != nil || r.Revision != 100 {
		t.Errorf("%v, error %v", r, err)
	}
}

// The consistency that a read reports may be stronger than the one requested.
func TestExplainedReads(t *testing.T) {
	for _, c := range []struct {
		ask   wire.ReadRequest
		info  wire.ReadInfo
		is    almanacv1.Consistency
		stale int64
	}{
		{wire.ReadRequest{Newest: true}, wire.ReadInfo{Path: wire.PathClean},
			almanacv1.Consistency_CONSISTENCY_LINEARIZABLE, 0},
		{wire.ReadRequest{Newest: true, Behind: 3}, wire.ReadInfo{Path: wire.PathClean},
			almanacv1.Consistency_CONSISTENCY_LINEARIZABLE, 0},
		{wire.ReadRequest{Newest: true, Behind: 3}, wire.ReadInfo{Path: wire.PathClean, Behind: 2, Age: -1},
			almanacv1.Consistency_CONSISTENCY_VERSIONS, -1},
		{wire.ReadRequest{Newest: true, Behind: 3}, wire.ReadInfo{Path: wire.PathTail},
			almanacv1.Consistency_CONSISTENCY_LINEARIZABLE, 0},
		{wire.ReadRequest{Newest: true, Age: time.Second}, wire.ReadInfo{Path: wire.PathLeader},
			almanacv1.Consistency_CONSISTENCY_LINEARIZABLE, 0},
		{wire.ReadRequest{Newest: true, Age: time.Second}, wire.ReadInfo{Path: wire.PathLocal, Age: 1},
			almanacv1.Consistency_CONSISTENCY_BOUNDED, 1},
		{wire.ReadRequest{Local: true}, wire.ReadInfo{Path: wire.PathLocal, Age: -1},
			almanacv1.Consistency_CONSISTENCY_LOCAL, -1},
		{wire.ReadRequest{At: 7}, wire.ReadInfo{Path: wire.PathLeader}, almanacv1.Consistency_CONSISTENCY_AT, 0},
	} {
		if got := readInfo(&c.ask, &c.info); got.Consistency != c.is || got.StalenessMs != c.stale ||
			int(got.Path) != int(c.info.Path) {
			t.Errorf("%+v, %+v: got %v", c.ask, c.info, got)
		}
	}
}

func TestSpans(t *testing.T) {
	s := space{New(with(&routes{}, Options{Node: node{}})).kv.keyResolver, base.DefaultKeyspace}
	end := keys.KeyspaceSpan(base.DefaultKeyspace).End
	for _, c := range []struct {
		r          *almanacv1.RangeRequest
		start, end []byte
	}{
		{&almanacv1.RangeRequest{Key: []byte("a")}, logical("a"), logical("a\x00")},
		{&almanacv1.RangeRequest{Key: []byte("a"), End: []byte("b")}, logical("a"), logical("b")},
		{&almanacv1.RangeRequest{End: []byte("b")}, logical(""), logical("b")},
		{&almanacv1.RangeRequest{Key: []byte("a"), Prefix: true}, logical("a"), logical("b")},
		{&almanacv1.RangeRequest{Prefix: true}, logical(""), end},
		{&almanacv1.RangeRequest{Key: []byte("\xff"), Prefix: true}, logical("\xff"), end},
		{&almanacv1.RangeRequest{Key: []byte("a"), ToEnd: true}, logical("a"), end},
	} {
		span, err := s.span(c.r)
		if err != nil || !bytes.Equal(span.Start, c.start) || !bytes.Equal(span.End, c.end) {
			t.Errorf("%v: got %x, %v", c.r, span, err)
		}
	}
	long := make([]byte, 4097)
	for _, c := range []struct {
		r    *almanacv1.RangeRequest
		want fault.Kind
	}{
		{&almanacv1.RangeRequest{}, fault.Invalid},
		{&almanacv1.RangeRequest{Key: []byte("b"), End: []byte("a")}, fault.Invalid},
		{&almanacv1.RangeRequest{Key: []byte("b"), End: []byte("b")}, fault.Invalid},
		{&almanacv1.RangeRequest{Key: []byte("b"), End: []byte("c"), Prefix: true}, fault.Invalid},
		{&almanacv1.RangeRequest{Key: []byte("b"), ToEnd: true, Prefix: true}, fault.Invalid},
		{&almanacv1.RangeRequest{Key: long}, fault.TooLarge},
		{&almanacv1.RangeRequest{Key: []byte("b"), End: append(long, 0)}, fault.TooLarge},
	} {
		if _, err := s.span(c.r); fault.KindOf(err) != c.want {
			t.Errorf("%v: got %v, want %s", c.r, err, c.want)
		}
	}
}

func TestPut(t *testing.T) {
	var got *mvcc.Txn
	holds := true
	kvs := almanacv1.NewKVClient(serve(t,
		&routes{txn: func(_ context.Context, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
			got = txn
			if !holds {
				return &mvcc.TxnResult{}, 8, nil
			}
			prev := mvcc.KeyValue{Key: logical("k"), Value: []byte("old")}
			return &mvcc.TxnResult{
				Succeeded: true, Ops: []mvcc.OpResult{{Kind: mvcc.OpPut, Prev: []mvcc.KeyValue{prev}}},
			}, 8, nil
		}}, Limits{RequestBytes: 100}))
	ctx := testContext(t)
	r, err := kvs.Put(ctx, &almanacv1.PutRequest{
		Key: []byte("k"), Value: []byte("v"), PrevKv: true, Keyspace: "default",
	})
	if err != nil || r.Revision != 8 || string(r.PrevKv.Key) != "k" || string(r.PrevKv.Value) != "old" {
		t.Fatal(r, err)
	}
	if op := got.Then[0]; len(got.Compares) != 0 || op.Kind != mvcc.OpPut || !op.PrevKV ||
		string(op.Span.Start) != string(logical("k")) {
		t.Fatalf("proposed %+v", got)
	}
	holds = false
	_, err = kvs.Put(ctx, &almanacv1.PutRequest{Key: []byte("k"), IfAbsent: true})
	wantReason(t, err, fault.CompareFailed)
	if c := got.Compares[0]; c.Target != mvcc.TargetCreate || c.Relation != mvcc.Equal || c.Number != 0 {
		t.Fatalf("compared %+v", c)
	}
	_, err = kvs.Put(ctx, &almanacv1.PutRequest{Key: []byte("k"), IfRevision: 6})
	wantReason(t, err, fault.CompareFailed)
	if c := got.Compares[0]; c.Target != mvcc.TargetMod || c.Relation != mvcc.Equal || c.Number != 6 {
		t.Fatalf("compared %+v", c)
	}
	for _, c := range []struct {
		r    *almanacv1.PutRequest
		want fault.Kind
	}{
		{&almanacv1.PutRequest{}, fault.Invalid},
		{&almanacv1.PutRequest{Key: []byte("k"), Keyspace: "x"}, fault.NotFound},
		{&almanacv1.PutRequest{Key: []byte("k"), Value: make([]byte, 100)}, fault.TooLarge},
		{&almanacv1.PutRequest{Key: []byte("k"), IfAbsent: true, IfRevision: 1}, fault.Invalid},
		{&almanacv1.PutRequest{Key: []byte("k"), IfRevision: 1 << 63}, fault.Invalid},
	} {
		_, err := kvs.Put(ctx, c.r)
		wantReason(t, err, c.want)
	}
}

// The client's request ID reaches the range for every kind of write.
func TestRequestIDs(t *testing.T) {
	r := &routes{txn: func(_ context.Context, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
		return &mvcc.TxnResult{Succeeded: true, Ops: []mvcc.OpResult{{Kind: mvcc.OpDelete}}}, 8, nil
	}}
	kvs, ctx, key := almanacv1.NewKVClient(serve(t, r, Limits{})), testContext(t), []byte("k")
	for name, write := range map[string]func(*almanacv1.RequestId) error{
		"put": func(id *almanacv1.RequestId) error {
			_, err := kvs.Put(ctx, &almanacv1.PutRequest{Key: key, RequestId: id})
			return err
		},
		"delete": func(id *almanacv1.RequestId) error {
			_, err := kvs.Delete(ctx, &almanacv1.DeleteRequest{Key: key, RequestId: id})
			return err
		},
		"txn": func(id *almanacv1.RequestId) error {
			op := &almanacv1.Op{Op: &almanacv1.Op_Delete{Delete: &almanacv1.DeleteRequest{Key: key}}}
			_, err := kvs.Txn(ctx, &almanacv1.TxnRequest{Then: []*almanacv1.Op{op}, RequestId: id})
			return err
		},
	} {
		r.tried.Store(base.RequestAttempt{})
		want := base.RequestAttempt{Request: base.RequestID{Client: 7, Number: 8}, IsRetry: true}
		if err := write(&almanacv1.RequestId{ClientId: 7, Number: 8, Again: true}); err != nil ||
			r.tried.Load() != want {
			t.Errorf("%s: %v, %v", name, r.tried.Load(), err)
		}
		wantReason(t, write(&almanacv1.RequestId{Number: 8}), fault.Invalid)
		wantReason(t, write(&almanacv1.RequestId{ClientId: 7}), fault.Invalid)
	}
}

func TestTxn(t *testing.T) {
	put := func(key string) *almanacv1.Op {
		return &almanacv1.Op{Op: &almanacv1.Op_Put{Put: &almanacv1.PutRequest{Key: []byte(key)}}}
	}
	read := &almanacv1.Op{Op: &almanacv1.Op_Range{Range: &almanacv1.RangeRequest{Key: []byte("r")}}}
	kvs := almanacv1.NewKVClient(serve(t, &routes{
		txn: func(_ context.Context, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
			if err := mvcc.Validate(txn); err != nil {
				return nil, 0, err
			}
			inner := &mvcc.TxnResult{Ops: []mvcc.OpResult{{Kind: mvcc.OpDelete, Deleted: 3}}}
			return &mvcc.TxnResult{
				Succeeded: true, Ops: []mvcc.OpResult{{Kind: mvcc.OpPut}, {Kind: mvcc.OpTxn, Txn: inner}},
			}, 8, nil
		},
		scan: func(ops []mvcc.Op, at base.Timestamp, local bool) ([]mvcc.RangeResult, base.Timestamp, error) {
			return make([]mvcc.RangeResult, len(ops)), 7, nil
		},
	}, Limits{}))
	ctx := testContext(t)
	nested := &almanacv1.Op{Op: &almanacv1.Op_Txn{Txn: &almanacv1.TxnRequest{}}}
	r, err := kvs.Txn(ctx, &almanacv1.TxnRequest{Then: []*almanacv1.Op{put("a"), nested}})
	if err != nil || !r.Succeeded || r.Revision != 8 || r.Results[0].GetPut().GetRevision() != 8 ||
		r.Results[1].GetTxn().GetResults()[0].GetDelete().GetDeleted() != 3 {
		t.Fatal(r, err)
	}
	r, err = kvs.Txn(ctx, &almanacv1.TxnRequest{Then: []*almanacv1.Op{read, read}})
	if err != nil || !r.Succeeded || r.Revision != 7 || len(r.Results) != 2 ||
		r.Results[1].GetRange().GetRevision() != 7 {
		t.Fatal(r, err)
	}
	deep := put("k")
	for range mvcc.MaxDepth + 1 {
		deep = &almanacv1.Op{Op: &almanacv1.Op_Txn{Txn: &almanacv1.TxnRequest{Then: []*almanacv1.Op{deep}}}}
	}
	for name, op := range map[string]*almanacv1.Op{
		"empty":       {},
		"keyspace":    {Op: &almanacv1.Op_Range{Range: &almanacv1.RangeRequest{Keyspace: "default", Key: []byte("k")}}},
		"consistency": {Op: &almanacv1.Op_Range{Range: &almanacv1.RangeRequest{Consistency: 1, Key: []byte("k")}}},
		"revision":    {Op: &almanacv1.Op_Range{Range: &almanacv1.RangeRequest{Revision: 1, Key: []byte("k")}}},
		"condition":   {Op: &almanacv1.Op_Put{Put: &almanacv1.PutRequest{IfAbsent: true, Key: []byte("k")}}},
		"request_id": {Op: &almanacv1.Op_Put{
			Put: &almanacv1.PutRequest{RequestId: &almanacv1.RequestId{}, Key: []byte("k")},
		}},
		"limit": {Op: &almanacv1.Op_Range{Range: &almanacv1.RangeRequest{Limit: -1, Key: []byte("k")}}},
		"twice": put("dup"),
		"deep":  deep,
	} {
		_, err := kvs.Txn(ctx, &almanacv1.TxnRequest{Then: []*almanacv1.Op{put("dup"), op}})
		if err == nil {
			t.Errorf("%s: no error", name)
			continue
		}
		wantReason(t, err, fault.Invalid)
	}
	for _, c := range []*almanacv1.Compare{
		{}, {Key: []byte("k"), Target: 5}, {Key: []byte("k"), Relation: 4}, {Key: []byte("k"), Relation: -1},
	} {
		_, err := kvs.Txn(ctx, &almanacv1.TxnRequest{
			Compares: []*almanacv1.Compare{c}, Then: []*almanacv1.Op{put("a")},
		})
		wantReason(t, err, fault.Invalid)
	}
}
