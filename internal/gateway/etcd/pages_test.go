package etcd

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// countingKeys counts the keys that reads visit.
type countingKeys struct {
	Keys
	visited int64
}

func (k *countingKeys) Range(
	ctx context.Context, reads []mvcc.Op, at base.Timestamp, local bool,
) ([]mvcc.RangeResult, base.Timestamp, error) {
	results, at, err := k.Keys.Range(ctx, reads, at, local)
	for _, r := range results {
		k.visited += r.Count
	}
	return results, at, err
}

// pager calls the KV service of several nodes in turn.
type pager struct {
	*testing.T
	keys  *countingKeys
	nodes []*kvServer
	calls int
	taken int // memory that other calls hold
}

func newPager(t *testing.T, nodes int, splitKeys ...string) *pager {
	p := &pager{T: t, keys: &countingKeys{Keys: routertest.New(t, splitKeys...).Txns[0].Keys()}}
	for range nodes {
		p.nodes = append(p.nodes, &kvServer{Server: New(p.keys, &fakeNode{}, Options{})})
	}
	return p
}

func (p *pager) put(key string, valueBytes int) int64 {
	p.Helper()
	r, err := p.nodes[0].Put(p.Context(), &pb.PutRequest{Key: []byte(key), Value: make([]byte, valueBytes)})
	if err != nil {
		p.Fatal(err)
	}
	return r.Header.Revision
}

// read allows a response of about maxBytes.
func (p *pager) read(r *pb.RangeRequest, maxBytes int64) (*pb.RangeResponse, error) {
	pool := admission.NewPool(maxBytes * 8 / 3)
	pool.Hold(p.taken)
	call := (&admission.MemoryLimiter{Bytes: pool}).Begin()
	p.calls++
	response, err := p.nodes[p.calls%len(p.nodes)].Range(admission.With(p.Context(), call), r)
	if call.Leave(); pool.Used() != int64(p.taken) {
		p.Errorf("%d bytes remain reserved", pool.Used())
	}
	return response, err
}

// list reads all pages, checks that each has the exact count, and returns their sizes.
func (p *pager) list(limit, revision, maxBytes, keys int64) (sizes []int) {
	p.Helper()
	for r := (&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: limit, Revision: revision}); ; {
		page, err := p.read(r, maxBytes)
		if err != nil || page.Count != keys || page.More != (int64(len(page.Kvs)) < keys) {
			p.Fatalf("page %d has %d keys, the count %d and more = %v, but %d keys remain: %v", len(sizes),
				len(page.GetKvs()), page.GetCount(), page.GetMore(), keys, err)
		}
		if sizes, keys = append(sizes, len(page.Kvs)), keys-int64(len(page.Kvs)); !page.More {
			return sizes
		}
		if r.Key = append(page.Kvs[len(page.Kvs)-1].Key, 0); r.Revision == 0 {
			r.Revision = page.Header.Revision
		}
	}
}

func TestPagesAreShortenedOnlyIfTheyWouldFail(t *testing.T) {
	for _, splitKeys := range [][]string{nil, {"k03", "k04", "k05x", "k06", "k30"}} {
		p := newPager(t, 1, splitKeys...)
		for i := range 40 {
			p.put(fmt.Sprintf("k%02d", i), 10_000)
		}
		if sizes := p.list(9, 0, 100_000, 40); len(sizes) != 5 {
			t.Errorf("pages that fit have %v keys", sizes)
		}
		if sizes := p.list(1000, 0, 100_000, 40); sizes[0] < 2 || len(sizes) < 5 {
			t.Errorf("pages that do not fit have %v keys", sizes)
		}
		for _, r := range []*pb.RangeRequest{{}, {Limit: 30, SortOrder: pb.RangeRequest_DESCEND}} {
			r.Key, r.RangeEnd = []byte("k"), []byte("l")
			if _, err := p.read(r, 100_000); err == nil {
				t.Errorf("%v was shortened", r)
			}
		}
		if _, err := p.read(&pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), Limit: 5}, 5_000); err == nil {
			t.Error("a page without any key succeeded")
		}
	}
}

func TestPagesAreShortenedWhileOtherCallsHoldMemory(t *testing.T) {
	p := newPager(t, 1)
	for i := range 20 {
		p.put(fmt.Sprintf("k%02d", i), 100_000)
	}
	p.taken = 2 << 20
	if sizes := p.list(1000, 0, 1<<20, 20); len(sizes) < 4 {
		t.Errorf("the pages have %v keys", sizes)
	}
}

// deliveredCounts waits until each count has arrived. Otherwise the next page, which needs no
// round trip to a client here, could outrun it.
type deliveredCounts struct {
	Counts
	t *testing.T
}

func (c deliveredCounts) ShareCount(span base.Span, at base.Timestamp, count int64) {
	c.Counts.ShareCount(span, at, count)
	poll.True(c.t, "the count has arrived", func() bool {
		_, found := c.SharedCount(c.t.Context(), span, at)
		return found
	})
}

func TestListIsCountedOnceIfNodesShareCounts(t *testing.T) {
	const keys, nodes = 200, 20
	cluster := routertest.New(t, "k100")
	for _, d := range cluster.Ranges { // All reads go through the first router.
		cluster.Routers[1].Remember(d)
	}
	p := &pager{T: t, keys: &countingKeys{Keys: cluster.Txns[0].Keys()}}
	for i := range nodes {
		o := Options{Counts: deliveredCounts{cluster.Routers[i%2], t}}
		p.nodes = append(p.nodes, &kvServer{Server: New(p.keys, &fakeNode{}, o)})
	}
	for i := range keys {
		p.put(fmt.Sprintf("k%03d", i), 1)
	}
	p.list(10, 0, 1<<20, keys)
	// The pages and the count each visit all keys.
	if p.keys.visited >= 4*keys {
		t.Errorf("the nodes visited %d keys", p.keys.visited)
	}
}

func TestListIsCountedOncePerNode(t *testing.T) {
	const keys = 200
	for _, nodes := range []int{1, 3} {
		p := newPager(t, nodes, "k100")
		for i := range keys {
			p.put(fmt.Sprintf("k%03d", i), 1)
		}
		// Each node counts all keys once, and later skips the pages of the other nodes.
		if p.list(10, 0, 1<<20, keys); p.keys.visited > int64(2*nodes*keys+keys/5) {
			t.Errorf("%d nodes visited %d keys", nodes, p.keys.visited)
		}
	}
}

// Reads at several revisions interleave, and each must agree with a read without a limit.
func TestPagesHaveTheCountOfTheirRevision(t *testing.T) {
	p, random := newPager(t, 2, "k10", "k11", "k20"), rand.New(rand.NewPCG(1, 2))
	name := func() []byte { return fmt.Appendf(nil, "k%02d", random.IntN(30)) }
	var revisions []int64
	for i := range 40 {
		if at := p.put(string(name()), 1); i%10 == 9 {
			revisions = append(revisions, at)
		}
	}
	for range 400 {
		r := &pb.RangeRequest{
			Key: name(), RangeEnd: []byte{"\x00l"[random.IntN(2)]}, Revision: revisions[random.IntN(4)],
			MinModRevision: revisions[0] * int64(random.IntN(4)/3), Serializable: random.IntN(2) == 0,
		}
		want, err := p.read(r, 1<<20)
		if err != nil {
			t.Fatal(err)
		}
		if r.Limit = 1 + random.Int64N(8); int64(len(want.Kvs)) > r.Limit {
			want.Kvs, want.More = want.Kvs[:r.Limit], true
		}
		got, err := p.read(r, 1<<20)
		if want.Header = got.GetHeader(); err != nil || !proto.Equal(got, want) {
			t.Fatalf("%v:\ngot  %v, %v\nwant %v", r, got, err, want)
		}
	}
}
