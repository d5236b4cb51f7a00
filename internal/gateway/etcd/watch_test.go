package etcd

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// sixteenRanges are split keys between the keys that the tests write.
var sixteenRanges = []string{"\x01", "a", "a\x00", "a5", "aa", "ab", "b", "b\x00", "bb", "c", "c\x00", "d", "d\x00", "z",
	"\xff"}

// newClusterRig serves the watches and leases of a real cluster, through its second node.
func newClusterRig(t *testing.T, splitKeys ...string) (*rig, *routertest.Cluster) {
	c := routertest.New(t, splitKeys...)
	return newRigOn(t, c.Txns[1].Keys(), Options{Watches: c.Watches[1], Leases: c.Leases[1]}), c
}

// rawWatch is a Watch stream without a client library.
type rawWatch struct {
	*testing.T
	pb.Watch_WatchClient
}

func openWatch(ctx context.Context, t *testing.T, conn *grpc.ClientConn) rawWatch {
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return rawWatch{t, stream}
}

func (w rawWatch) send(r *pb.WatchRequest) {
	w.Helper()
	if err := w.Send(r); err != nil {
		w.Fatal(err)
	}
}

func (w rawWatch) recv() *pb.WatchResponse {
	w.Helper()
	r, err := w.Recv()
	if err != nil {
		w.Fatal(err)
	}
	return r
}

func (w rawWatch) create(r *pb.WatchCreateRequest) *pb.WatchResponse {
	w.Helper()
	w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}})
	return w.recv()
}

func (w rawWatch) cancel(id int64) {
	w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
}

func (w rawWatch) requestProgress() {
	w.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

func summary(r *pb.WatchResponse) string {
	return fmt.Sprintf("%d created %v, canceled %v %q, %d events", r.WatchId, r.Created, r.Canceled, r.CancelReason,
		len(r.Events))
}

// onBoth runs a test on Almanac and, if it is installed, on etcd.
func onBoth(t *testing.T, test func(*testing.T, *grpc.ClientConn)) {
	t.Run("almanac", func(t *testing.T) {
		r, _ := newClusterRig(t, "m")
		test(t, r.conn)
	})
	t.Run("etcd", func(t *testing.T) { test(t, startEtcd(t)) })
}

func TestWatchRespondsToBadInputAsEtcdDoes(t *testing.T) {
	onBoth(t, func(t *testing.T, conn *grpc.ClientConn) {
		w := openWatch(t.Context(), t, conn)
		want := func(name string, r *pb.WatchResponse, want string) {
			t.Helper()
			if summary(r) != want {
				t.Errorf("%s: got %s, want %s", name, summary(r), want)
			}
		}
		rejected := func(reason string) string { return fmt.Sprintf("-1 created true, canceled true %q, 0 events", reason) }
		a, b := []byte("a"), []byte("b")
		// These requests have no response, so the next response is that of the following create.
		w.requestProgress()
		w.cancel(77)
		w.send(&pb.WatchRequest{})
		want("end below the start", w.create(&pb.WatchCreateRequest{Key: b, RangeEnd: a}), rejected(reasonEmptyRange))
		want("end at the start", w.create(&pb.WatchCreateRequest{Key: a, RangeEnd: a}), rejected(reasonEmptyRange))
		want("own ID", w.create(&pb.WatchCreateRequest{Key: a, WatchId: 1}), `1 created true, canceled false "", 0 events`)
		want("duplicate ID", w.create(&pb.WatchCreateRequest{Key: a, WatchId: 1}), rejected(reasonDuplicateID))
		want("first ID", w.create(&pb.WatchCreateRequest{}), `0 created true, canceled false "", 0 events`)
		want("next ID", w.create(&pb.WatchCreateRequest{Key: a}), `2 created true, canceled false "", 0 events`)
		w.cancel(1)
		want("cancel", w.recv(), `1 created false, canceled true "", 0 events`)
		if err := w.CloseSend(); err != nil {
			t.Fatal(err)
		}
		if _, err := pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: a}); err != nil {
			t.Fatal(err)
		}
		want("after a half-close", w.recv(), `2 created false, canceled false "", 1 events`)
	})
}

// etcd 3.6.5 creates such a watch, and reports compaction afterwards for any start below -1.
func TestWatchRejectsNegativeStart(t *testing.T) {
	r, _ := newClusterRig(t)
	got := openWatch(r.ctx(), t, r.conn).create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: -1})
	if !got.Created || !got.Canceled || got.CancelReason != rpctypes.ErrCompacted.Error() {
		t.Errorf("got %v", got)
	}
}

func TestGarbageEndsOnlyItsStream(t *testing.T) {
	r, _ := newClusterRig(t)
	healthy := openWatch(r.ctx(), t, r.conn)
	healthy.create(&pb.WatchCreateRequest{Key: []byte("a")})
	garbage := &wrapperspb.BytesValue{}
	garbage.ProtoReflect().SetUnknown([]byte{0x0a, 0xff})
	for _, method := range []string{pb.Watch_Watch_FullMethodName, pb.Lease_LeaseKeepAlive_FullMethodName} {
		stream, err := r.conn.NewStream(r.ctx(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
		if err == nil {
			err = stream.SendMsg(garbage)
		}
		if err == nil {
			err = stream.RecvMsg(garbage)
		}
		if status.Code(err) != codes.Internal {
			t.Errorf("%s: %v", method, err)
		}
	}
	r.put("a", "1")
	if got := healthy.recv(); len(got.Events) != 1 {
		t.Errorf("got %v", got)
	}
}

// Some clients resume after the revision in the header of any response.
func TestWatchHeadersNameDeliveredRevisions(t *testing.T) {
	r, _ := newClusterRig(t, "m")
	past, w, a := r.put("a", "1"), openWatch(r.ctx(), t, r.conn), []byte("a")
	if got := w.create(&pb.WatchCreateRequest{Key: a, StartRevision: past}); got.Header.Revision != past-128 {
		t.Errorf("a watch from %d was created at %d", past, got.Header.Revision)
	}
	if got := w.recv(); len(got.Events) != 1 || got.Header.Revision < past {
		t.Errorf("got %v", got)
	}
	w.cancel(0)
	w.recv()
	future := past + 1<<40
	created := w.create(&pb.WatchCreateRequest{Key: a, StartRevision: future}).Header.Revision
	second := r.put("a", "2")
	if created <= past || created >= second {
		t.Errorf("a watch from the future was created at %d; the puts are %d and %d", created, past, second)
	}
}

// clientv3 would resume the watch after the reported revision, which is before its start.
func TestNoProgressIsReportedBeforeTheStartOfAWatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := newClusterRig(t)
		w, now := openWatch(r.ctx(), t, r.conn), r.put("a", "1")
		w.create(&pb.WatchCreateRequest{Key: []byte("a")})
		w.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: now + 1<<40, ProgressNotify: true})
		w.requestProgress()
		time.Sleep(7 * time.Second)
		if w.cancel(1); !w.recv().Canceled {
			t.Fatal("progress was reported")
		}
		for range 5 {
			w.requestProgress()
		}
		for range 5 {
			if got := w.recv(); got.WatchId != noWatch || got.Header.Revision <= now {
				t.Fatalf("got %v", got)
			}
		}
	})
}

func TestWatchReportsCompaction(t *testing.T) {
	onBoth(t, func(t *testing.T, conn *grpc.ClientConn) {
		kv, a := pb.NewKVClient(conn), []byte("a")
		first, err1 := kv.Put(t.Context(), &pb.PutRequest{Key: a})
		second, err2 := kv.Put(t.Context(), &pb.PutRequest{Key: a})
		_, err3 := kv.Compact(t.Context(), &pb.CompactionRequest{Revision: second.GetHeader().GetRevision()})
		if err1 != nil || err2 != nil || err3 != nil {
			t.Fatal(err1, err2, err3)
		}
		w := openWatch(t.Context(), t, conn)
		created := w.create(&pb.WatchCreateRequest{Key: a, StartRevision: first.Header.Revision})
		if got := w.recv(); created.Canceled || !got.Canceled || got.CompactRevision != second.Header.Revision {
			t.Errorf("got %v and then %v", created, got)
		}
	})
}

func TestIdleWatchNotifiesOfProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := newClusterRig(t)
		w := openWatch(r.ctx(), t, r.conn)
		w.create(&pb.WatchCreateRequest{Key: []byte("quiet")})
		created, began := w.create(&pb.WatchCreateRequest{Key: []byte("a"), ProgressNotify: true}), time.Now()
		got := w.recv()
		if idle := time.Since(began); got.WatchId != created.WatchId || got.Header.Revision <= created.Header.Revision ||
			idle < 5*time.Second || idle > 6*time.Second {
			t.Errorf("got %v after %v", got, idle)
		}
	})
}

// The second node cannot reach the oracle, so no range can close a timestamp or renew a lease.
func TestOutageEndsOnlyStreamsThatRequireALeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, c := newClusterRig(t)
		granted, err := r.cli.Grant(r.ctx(), 60)
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		var watches [2]rawWatch
		var renewals [2]pb.Lease_LeaseKeepAliveClient
		for i, ctx := range []context.Context{clientv3.WithRequireLeader(ctx), ctx} {
			watches[i] = openWatch(ctx, t, r.conn)
			watches[i].create(&pb.WatchCreateRequest{Key: []byte("a")})
			if renewals[i], err = pb.NewLeaseClient(r.conn).LeaseKeepAlive(ctx); err != nil {
				t.Fatal(err)
			}
		}
		resume, began := c.Delay(func(*wire.Call) bool { return true }), time.Now()
		defer resume()
		for _, stream := range renewals {
			if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(granted.ID)}); err != nil {
				t.Fatal(err)
			}
		}
		_, watchErr := watches[0].Recv()
		waited := time.Since(began)
		_, renewErr := renewals[0].Recv()
		if rpctypes.Error(watchErr) != rpctypes.ErrNoLeader || rpctypes.Error(renewErr) != rpctypes.ErrNoLeader ||
			waited < 4*time.Second || time.Since(began) > 8*time.Second {
			t.Errorf("got %v after %v, and %v after %v", watchErr, waited, renewErr, time.Since(began))
		}
		time.Sleep(20 * time.Second)
		resume()
		if got, err := renewals[1].Recv(); err != nil || got.TTL != 60 {
			t.Errorf("the other renewal got %v, %v", got, err)
		}
		if _, err := r.cli.Put(ctx, "a", "1"); err != nil || len(watches[1].recv().Events) != 1 {
			t.Errorf("the other watch did not continue: %v", err)
		}
	})
}

// watchScript writes keys with and without leases, and describes the events that several watches
// receive. Revisions appear as their ranks, and the events of a revision are sorted by key.
func watchScript(t *testing.T, conn *grpc.ClientConn, seed uint64) []string {
	ctx, rng := t.Context(), rand.New(rand.NewPCG(seed, 0))
	kv, leases := pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	names := []string{"a", "a\x00", "aa", "b", "bb", "c", "d"}
	name := func() []byte { return []byte(names[rng.IntN(len(names))]) }
	put := func(key []byte) *pb.RequestOp {
		r := &pb.PutRequest{Key: key, Value: fmt.Append(nil, rng.IntN(100)), Lease: int64(rng.IntN(3))}
		if r.IgnoreLease = rng.IntN(6) == 0; r.IgnoreLease {
			r.Lease = 0
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
	}
	first, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("start")})
	if err != nil {
		t.Fatal(err)
	}
	var watches []rawWatch
	watch := func(r *pb.WatchCreateRequest) {
		r.StartRevision, r.PrevKv = first.Header.Revision+1, rng.IntN(2) == 0
		watches = append(watches, openWatch(ctx, t, conn))
		watches[len(watches)-1].create(r)
	}
	var lines []string
	for i := range 150 {
		if i%50 == 0 { // the later watches begin by catching up
			watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}})
			watch(&pb.WatchCreateRequest{Key: name(), RangeEnd: []byte("zz"),
				Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_FilterType(rng.IntN(2))}})
		}
		switch id := int64(1 + rng.IntN(2)); rng.IntN(8) {
		case 0, 1:
			_, err = leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: id, TTL: 600})
		case 2:
			_, err = leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: id})
		case 3:
			_, err = kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: name(), RangeEnd: name()})
		case 4:
			_, err = kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{put(name())}})
		default:
			a, b := put(name()), put(name())
			b.GetRequestPut().IgnoreLease, a.GetRequestPut().IgnoreLease = false, false
			_, err = kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{a, b}})
		}
		lines = append(lines, fmt.Sprintf("step %d: %s", i, status.Convert(err).Message()))
	}
	_, err1 := kv.Put(ctx, &pb.PutRequest{Key: []byte("z1")})
	_, err2 := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("z1")})
	if err1 != nil || err2 != nil {
		t.Fatal(err1, err2)
	}
	ranks := &system{}
	for i, w := range watches {
		var events []*mvccpb.Event
		for len(events) == 0 || string(events[len(events)-1].Kv.Key) != "z1" ||
			i%2 == 0 && events[len(events)-1].Type != mvccpb.DELETE {
			events = append(events, w.recv().Events...)
		}
		slices.SortStableFunc(events, func(a, b *mvccpb.Event) int {
			return cmp.Or(cmp.Compare(a.Kv.ModRevision, b.Kv.ModRevision), bytes.Compare(a.Kv.Key, b.Kv.Key))
		})
		for _, e := range events {
			kvs := []*mvccpb.KeyValue{e.Kv}
			if e.PrevKv != nil {
				kvs = append(kvs, e.PrevKv)
			}
			show := func() string { return ranks.show(kvs) }
			lines = append(lines, fmt.Sprintf("watch %d: %v%s", i, e.Type, ranks.noting(e.Kv.ModRevision, i == 0, show)))
		}
	}
	return lines
}

func sameEvents(t *testing.T, reference func(*testing.T) *grpc.ClientConn, splitKeys ...string) {
	for seed := range uint64(3) {
		r, _ := newClusterRig(t, splitKeys...)
		want, got := watchScript(t, reference(t), seed), watchScript(t, r.conn, seed)
		for i := range max(len(got), len(want)) {
			if i >= min(len(got), len(want)) || got[i] != want[i] {
				t.Fatalf("seed %d: got %q, want %q", seed, got[i:min(i+1, len(got))], want[i:min(i+1, len(want))])
			}
		}
	}
}

func TestWatchAgreesWithEtcd(t *testing.T)           { sameEvents(t, startEtcd) }
func TestWatchAgreesWithEtcdOverRanges(t *testing.T) { sameEvents(t, startEtcd, sixteenRanges...) }

func TestWatchOfManyRangesAgreesWithOneRange(t *testing.T) {
	sameEvents(t, func(t *testing.T) *grpc.ClientConn {
		r, _ := newClusterRig(t)
		return r.conn
	}, sixteenRanges...)
}
