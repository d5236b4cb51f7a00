package node

import (
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestNativeAPIAcceptsPrintedRevisions(t *testing.T) {
	t.Parallel()
	c, ctx := connect(t, start(t, testOptions(t.TempDir()))), poll.Context(t, time.Minute)
	kv, key := almanacv1.NewKVClient(c.Conn()), []byte("k")
	events := almanacv1.NewEventsClient(c.Conn())
	if _, err := events.CreateTopic(ctx, &almanacv1.CreateTopicRequest{Name: "mail", Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	for side, printed := range map[string]func(uint64) uint64{
		"below": func(at uint64) uint64 { return (at - 1) / 10 * 10 },
		"above": func(at uint64) uint64 { return at/10*10 + 10 },
	} {
		put(t, c, "k", "old")
		at, err := c.KV.Put(ctx, key, []byte("new"))
		if err != nil {
			t.Fatal(err)
		}
		n := printed(at)
		check := func(what string, ok bool, err error) {
			t.Helper()
			if !ok || err != nil {
				t.Errorf("%s does not take a number %s the revision for that revision: %v", what, side, err)
			}
		}
		got, err := kv.Get(ctx, &almanacv1.GetRequest{Key: key, Revision: n})
		check("Get", got.GetKv().GetModRevision() == at && got.GetRevision() == at, err)
		list, err := kv.Range(ctx, &almanacv1.RangeRequest{Key: key, Prefix: true, Revision: n})
		check("Range", list.GetRevision() == at, err)
		for found, err := range c.KV.Scan(ctx, client.Prefix(key), client.ScanOptions{Revision: n}) {
			check("Scan", found.ModRevision == at, err)
		}
		history, err := kv.History(ctx, &almanacv1.HistoryRequest{Key: key, BeforeRevision: n})
		check("History", err == nil && history.Versions[0].Revision < at, err)
		same := []*almanacv1.Compare{{Key: key, Target: almanacv1.Compare_TARGET_MOD_REVISION, Number: int64(n)}}
		txn, err := kv.Txn(ctx, &almanacv1.TxnRequest{Compares: same})
		check("Txn", txn.GetSucceeded(), err)
		_, err = events.Publish(ctx, &almanacv1.PublishRequest{Topic: "mail", Events: []*almanacv1.NewEvent{
			{MessageId: side, DelayMs: time.Hour.Milliseconds(), OnlyIf: &almanacv1.Guard{Compares: same}},
		}})
		check("Publish", true, err)
		stored, err := events.Get(ctx, &almanacv1.EventsGetRequest{Topic: "mail", Event: &almanacv1.EventRef{MessageId: side}})
		check("a guard", err == nil && stored.Event.OnlyIf.Compares[0].Number == int64(at), err)
		_, err = almanacv1.NewTransactionsClient(c.Conn()).Commit(ctx, &almanacv1.CommitRequest{
			Snapshot: n, Reads: []*almanacv1.RangeRequest{{Key: key}},
			Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Put{Put: &almanacv1.PutRequest{Key: []byte("a")}}}},
		})
		check("Commit", true, err)
		oldest, err := c.Keyspaces.Compact(ctx, "default", n)
		check("Compact", oldest == at, err)
		history, err = kv.History(ctx, &almanacv1.HistoryRequest{Key: key})
		check("the history's start", history.GetCompleteSince() == at, err)
		_, err = c.KV.CompareAndPut(ctx, key, nil, n)
		check("Put", true, err)
		for change, err := range c.KV.Watch(ctx, client.Prefix(key), client.WatchOptions{FromRevision: n}) {
			check("Watch", change.ModRevision == at, err)
			break
		}
	}
}

func TestWatchFromAnEarlierClusterIsCompacted(t *testing.T) {
	t.Parallel()
	ctx := poll.Context(t, time.Minute)
	known, err := connect(t, start(t, testOptions(t.TempDir()))).KV.Put(ctx, []byte("old"), nil)
	if err != nil {
		t.Fatal(err)
	}
	c := connect(t, start(t, testOptions(t.TempDir())))
	empty, err := pb.NewKVClient(c.Conn()).Range(ctx, &pb.RangeRequest{Key: []byte("new"), Serializable: true})
	if err != nil {
		t.Fatal(err)
	}
	put(t, c, "new", "1")

	resumed, err := almanacv1.NewKVClient(c.Conn()).
		Watch(ctx, &almanacv1.WatchRequest{FromRevision: known + 1, StartedAt: known})
	for r := new(almanacv1.WatchResponse); err == nil && len(r.Changes) == 0; {
		r, err = resumed.Recv()
	}
	if grpcstatus.Code(err) != codes.OutOfRange {
		t.Errorf("a resumed watch got %v", err)
	}
	for from, compacted := range map[int64]bool{int64(known) + 1: true, 1: false, empty.Header.Revision + 1: false} {
		stream, err := pb.NewWatchClient(c.Conn()).Watch(ctx)
		if err != nil {
			t.Fatal(err)
		}
		w := etcdWatch{t, stream}
		w.createFrom("new", from)
		if r := w.next(); (r.CompactRevision > int64(known)) != compacted || (len(r.Events) == 0) != compacted {
			t.Errorf("an etcd watch from %d got %v", from, r)
		}
	}
}
