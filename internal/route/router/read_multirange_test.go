package router_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

func key(k string) base.Span { return base.PointSpan(keys.User(base.DefaultKeyspace, []byte(k))) }

func put(k, v string) mvcc.Op { return mvcc.Op{Kind: mvcc.OpPut, Span: key(k), Value: []byte(v)} }

// letters are 16 boundaries, so there are 17 ranges.
func letters() (list []string) {
	for c := 'b'; c <= 'q'; c++ {
		list = append(list, string(c))
	}
	return list
}

// A read over several ranges uses one timestamp, whatever its consistency level, and a read with a
// limit still counts all keys.
func TestReadsOverRanges(t *testing.T) {
	c := routertest.New(t, letters()...)
	var last base.Timestamp
	for _, k := range "abcdefghijklmnopqrst" {
		var err error
		if _, last, err = c.Routers[0].Txn(t.Context(), base.RequestAttempt{},
			mvcc.OneOp(put(string(k), "1"))); err != nil {
			t.Fatal(err)
		}
	}
	whole := keys.UserSpan(base.DefaultKeyspace, []byte("c"), []byte("s"))
	for _, r := range c.Routers {
		for _, req := range []wire.ReadRequest{{}, {Newest: true}, {Local: true}} {
			req.Reads = []wire.Read{{Span: whole, Options: mvcc.RangeOptions{Limit: 5}}, {Span: key("t")}}
			reply, err := r.Read(t.Context(), req)
			if err != nil {
				t.Fatal(err)
			}
			got := ""
			for _, kv := range reply.Results[0].KVs {
				got += string(kv.Key[len(kv.Key)-1])
			}
			if res := reply.Results[0]; got != "cdefg" || res.Count != 16 || !res.More || reply.At <= last ||
				len(reply.Results[1].KVs) != 1 {
				t.Errorf("%+v: keys %s, %+v", req, got, reply)
			}
		}
	}
}

// A transaction that touches several ranges has no effect, and the error names two of its keys with
// their ranges.
func TestTxnRejectsMultipleRanges(t *testing.T) {
	c := routertest.New(t, letters()...)
	from := keys.UserSpan(base.DefaultKeyspace, []byte("a"), []byte("p"))
	for name, x := range map[string]struct {
		txn  *mvcc.Txn
		want string
	}{
		"puts": {&mvcc.Txn{Then: []mvcc.Op{put("a", "1"), put("z", "1")}},
			`key "a" is in range 2, but key "z" is in range 18`},
		"delete": {mvcc.OneOp(mvcc.Op{Kind: mvcc.OpDelete, Span: from}),
			`key "a" is in range 2, but key "b" is in range 3`},
	} {
		for i, r := range c.Routers {
			_, _, err := r.Txn(t.Context(), base.RequestAttempt{}, x.txn)
			if fault.KindOf(err) != fault.CrossRange || !strings.Contains(err.Error(), x.want) ||
				len(fault.As(err).Routes) != 2 {
				t.Errorf("%s at node %d: %v", name, i+1, err)
			}
		}
	}
}

// A compaction that failed halfway can be retried. It is rejected only if the whole keyspace has
// already reached that GC threshold (K8).
func TestCompactionOverRanges(t *testing.T) {
	c := routertest.New(t, letters()...)
	r := c.Routers[1]
	var stamps []base.Timestamp
	for i := range 3 {
		_, at, err := r.Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(put("p", fmt.Sprint(i))))
		if err != nil {
			t.Fatal(err)
		}
		stamps = append(stamps, at)
	}
	mustExist := base.Span{Start: c.Ranges[0].Span.Start, End: c.Ranges[4].Span.End} // where an earlier try came to
	err := r.ProposeEach(t.Context(), mustExist,
		command.Header{Kind: command.KindSetGCThreshold, Time: stamps[2]}, true,
		func(part base.Span) any {
			return &command.SetGCThreshold{Span: part, GCThreshold: stamps[1]}
		})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := r.Compact(t.Context(), base.DefaultKeyspace, stamps[1]); err != nil {
		t.Fatalf("repeated: %v", err)
	}
	for _, at := range stamps[:2] {
		if _, err := r.Compact(t.Context(), base.DefaultKeyspace, at); fault.KindOf(err) != fault.Compacted {
			t.Errorf("compacted again to %d: %v", at, err)
		}
	}
	for _, d := range c.Ranges {
		_, err := r.Read(t.Context(), wire.ReadRequest{
			At: stamps[0], Reads: []wire.Read{{Span: base.PointSpan(d.Span.Start)}},
		})
		if fault.KindOf(err) != fault.Compacted {
			t.Errorf("range %d reads below the horizon: %v", d.Range, err)
		}
	}
}

// A command for each of many ranges may take longer than the request timeout, as long as each range
// responds in time.
func TestProposeEachHasPerRangeTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 2 * time.Second
		c := routertest.New(t, letters()...)
		r := c.RouterWithTimeout(timeout)
		now, err := r.FreshTimestamp(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		all, asked := keys.KeyspaceSpan(base.DefaultKeyspace), 0
		err = r.ProposeEach(t.Context(), all, command.Header{Kind: command.KindSetGCThreshold, Time: now}, true,
			func(part base.Span) any {
				asked++
				<-time.After(timeout / time.Duration(len(c.Ranges)-1)) // as a distant node would
				return &command.SetGCThreshold{Span: part, GCThreshold: now}
			})
		if err != nil || asked < len(c.Ranges) {
			t.Errorf("after %d of %d ranges: %v", asked, len(c.Ranges), err)
		}
	})
}

// A keyspace's history policy raises the GC threshold of each range separately. A compaction below
// all of those thresholds would free nothing, so it is rejected with the time at which history
// begins (K8).
func TestCompactRejectsTimestampBelowPolicyThreshold(t *testing.T) {
	c := routertest.New(t, "m")
	r := c.Routers[0]
	var stamps []base.Timestamp
	for range 3 {
		at, err := r.FreshTimestamp(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		stamps = append(stamps, at)
	}
	raise := func(d base.RangeDescriptor, to base.Timestamp) {
		t.Helper()
		_, err := r.Propose(t.Context(), d.Span, command.Header{Kind: command.KindSetGCThreshold, Time: stamps[2]},
			&command.SetGCThreshold{Span: d.Span, GCThreshold: to})
		if err != nil {
			t.Fatal(err)
		}
	}
	raise(c.Ranges[0], stamps[2])
	raise(c.Ranges[1], stamps[1])
	_, err := r.Compact(t.Context(), base.DefaultKeyspace, stamps[0])
	begins := time.UnixMilli(stamps[1].Millis()).UTC().Format(time.DateOnly)
	if fault.KindOf(err) != fault.Compacted ||
		!strings.Contains(err.Error(), fmt.Sprintf("(revision %d),", stamps[1])) ||
		!strings.Contains(err.Error(), begins) {
		t.Errorf("below both horizons: %v", err)
	}
	if _, err := r.Compact(t.Context(), base.DefaultKeyspace, stamps[1]+1); err != nil {
		t.Errorf("above one of them: %v", err)
	}
}

// A read of the newest versions never fails because of a concurrent compaction (K8).
func TestReadsDuringCompactions(t *testing.T) {
	c := routertest.New(t, "m")
	if _, _, err := c.Routers[0].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(put("a", "1"))); err != nil {
		t.Fatal(err)
	}
	over := make(chan struct{})
	var readers sync.WaitGroup
	for i, r := range c.Routers[:2] { // the first has a replica of the key, the second has none
		for what, span := range map[string]base.Span{
			"a key": key("a"), "two ranges": keys.KeyspaceSpan(base.DefaultKeyspace),
		} {
			readers.Go(func() {
				for {
					select {
					case <-over:
						return
					default:
					}
					reply, err := r.Read(t.Context(), wire.ReadRequest{Reads: []wire.Read{{Span: span}}})
					if err != nil || len(reply.Results[0].KVs) != 1 {
						t.Errorf("node %d reads %s: %+v, %v", i+1, what, reply, err)
						return
					}
				}
			})
		}
	}
	for range 300 {
		if _, err := c.Routers[0].Compact(t.Context(), base.DefaultKeyspace, 0); err != nil {
			t.Error(err)
			break
		}
	}
	close(over)
	readers.Wait()
}

// All parts of a read see the same snapshot, while a writer increments a counter in the first range
// and then in the last one.
func TestReadsOverRangesSeeOneSnapshot(t *testing.T) {
	c := routertest.New(t, letters()...)
	var writer sync.WaitGroup
	writer.Go(func() {
		for i := range 200 {
			for _, k := range []string{"a", "z"} {
				if _, _, err := c.Routers[0].Txn(t.Context(), base.RequestAttempt{},
					mvcc.OneOp(put(k, fmt.Sprintf("%03d", i)))); err != nil {
					t.Error(err)
				}
			}
		}
	})
	defer writer.Wait()
	// With a limit, one range is read after the other, and the writer goes on meanwhile.
	whole := []wire.Read{{Span: keys.KeyspaceSpan(base.DefaultKeyspace), Options: mvcc.RangeOptions{Limit: 100}}}
	for seen := ""; seen < "199"; {
		reply, err := c.Routers[1].Read(t.Context(), wire.ReadRequest{Newest: true, Reads: whole})
		if err != nil {
			t.Fatal(err)
		}
		kvs := reply.Results[0].KVs
		if len(kvs) < 2 {
			continue
		}
		first, last := string(kvs[0].Value), string(kvs[1].Value)
		if last > first || last < seen {
			t.Fatalf("read %s in the first range and %s in the last, after %s", first, last, seen)
		}
		seen = last
	}
}

// A read that names a node is served by that node, through any gateway. If the node has no replica,
// the error lists the nodes that do.
func TestReadIsServedByRequestedNode(t *testing.T) {
	c := routertest.New(t, "m") // node 1 has the keys up to m, node 2 the others
	for _, k := range []string{"a", "z"} {
		if _, _, err := c.Routers[0].Txn(t.Context(), base.RequestAttempt{}, mvcc.OneOp(put(k, "1"))); err != nil {
			t.Fatal(err)
		}
	}
	for i, r := range c.Routers {
		for _, req := range []wire.ReadRequest{
			{}, {Newest: true}, {Newest: true, Age: time.Hour}, {Newest: true, Behind: 5}, {Local: true},
		} {
			req.From, req.Explain, req.Reads = 1, true, []wire.Read{{Span: key("a")}}
			reply, err := r.Read(t.Context(), req)
			if err != nil || len(reply.Results[0].KVs) != 1 || reply.Info.Node != 1 || reply.Info.Epoch == 0 {
				t.Fatalf("through node %d: %+v, %+v, %v", i+1, reply, reply.Info, err)
			}
			asked := reply.Info.Path == wire.PathLeader || reply.Info.Path == wire.PathTail
			if old := req.Local || req.Age > 0; old && asked || !old && reply.Info.Path == wire.PathLocal {
				t.Errorf("through node %d: %+v is served by path %d", i+1, req, reply.Info.Path)
			}
			req.From = 2
			_, err = r.Read(t.Context(), req)
			if f := fault.As(err); f.Kind != fault.Invalid || !strings.Contains(f.Text, "node 2") ||
				!strings.HasSuffix(f.Remedy, ": 1") {
				t.Errorf("node 2 has no such key, and the read gets %v, %s", err, f.Remedy)
			}
		}
		both := wire.ReadRequest{
			Newest: true, Explain: true, Reads: []wire.Read{{Span: keys.KeyspaceSpan(base.DefaultKeyspace)}},
		}
		if reply, err := r.Read(t.Context(), both); err != nil || reply.Results[0].Count != 2 || reply.Info.Node != 0 {
			t.Errorf("a read of both ranges: %+v, %v", reply, err)
		}
		if both.From = 1; fault.KindOf(
			func() error { _, err := r.Read(t.Context(), both); return err }()) != fault.Invalid {
			t.Error("one node serves keys of two")
		}
	}
}
