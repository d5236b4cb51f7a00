package txn_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

func logical(k string) []byte { return keys.User(base.DefaultKeyspace, []byte(k)) }

func point(k string) base.Span { return base.PointSpan(logical(k)) }

func put(k, v string) mvcc.Write { return mvcc.Write{Key: logical(k), Value: []byte(v)} }

// read reads keys at a fresh snapshot, or at one that is given. A key that is missing is 0.
func read(t *testing.T, c *routertest.Cluster, node int, at base.Timestamp, names ...string) (base.Timestamp, []int) {
	t.Helper()
	req := wire.ReadRequest{At: at}
	for _, k := range names {
		req.Reads = append(req.Reads, wire.Read{Span: point(k)})
	}
	reply, err := c.Routers[node].Read(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	values := make([]int, len(names))
	for i, r := range reply.Results {
		if len(r.KVs) > 0 {
			values[i], _ = strconv.Atoi(string(r.KVs[0].Value))
		}
	}
	return reply.At, values
}

// A transaction that writes more than MaxRanges ranges is rejected without effect.
func TestCommitEnforcesMaxRanges(t *testing.T) {
	var cuts []string
	var writes []mvcc.Write
	for i := range txn.MaxRanges + 1 {
		name := fmt.Sprintf("%03d", i)
		if writes = append(writes, put(name, "1")); i > 0 {
			cuts = append(cuts, name)
		}
	}
	c := routertest.New(t, cuts...)
	_, err := c.Txns[0].Commit(t.Context(), base.RequestAttempt{}, &mvcc.Update{Writes: writes}, nil)
	if fault.KindOf(err) != fault.TooLarge || !strings.Contains(err.Error(), "129 ranges, but the limit is 128") {
		t.Errorf("writes in %d ranges: %v", len(writes), err)
	}
	if _, values := read(t, c, 1, 0, "000", "128"); values[0]+values[1] != 0 {
		t.Errorf("refused, and it wrote %v", values)
	}
	if _, err := c.Txns[0].Commit(t.Context(), base.RequestAttempt{}, &mvcc.Update{Writes: writes[1:]},
		nil); err != nil {
		t.Error(err)
	}
	if _, values := read(t, c, 1, 0, "000", "001", "128"); values[0] != 0 || values[1]+values[2] != 2 {
		t.Errorf("it wrote %v", values)
	}
}

// Transfers between accounts in several ranges are serializable, whichever node coordinates them,
// and the total balance never changes.
func TestTransfers(t *testing.T) {
	c := routertest.New(t, "d", "h", "p")
	accounts := []string{"a", "b", "e", "k", "z"}
	const clients, each = 6, 15
	var wg sync.WaitGroup
	for n := range clients {
		r := rand.New(rand.NewPCG(uint64(n), 0))
		wg.Go(func() {
			for done := 0; done < each && !t.Failed(); {
				picks := r.Perm(len(accounts))[:2]
				from, to := accounts[picks[0]], accounts[picks[1]]
				at, has := read(t, c, n%2, 0, from, to)
				u := &mvcc.Update{
					Snapshot: at, Reads: []base.Span{point(from), point(to)},
					Writes: []mvcc.Write{put(from, strconv.Itoa(has[0]-1)), put(to, strconv.Itoa(has[1]+1))},
				}
				_, err := c.Txns[n%2].Commit(t.Context(), base.RequestAttempt{}, u, nil)
				switch {
				case err == nil:
					done++
				case fault.KindOf(err) != fault.Conflict:
					t.Errorf("a transfer: %v", err)
					return
				}
			}
		})
	}
	over := make(chan struct{})
	go func() { wg.Wait(); close(over) }()
	for looks := 0; ; looks++ {
		at, has := read(t, c, looks%2, 0, accounts...)
		sum := 0
		for _, n := range has {
			sum += n
		}
		if sum != 0 {
			t.Fatalf("at %v the accounts have %v", at, has)
		}
		select {
		case <-over:
			return
		default:
		}
	}
}

// Two transactions that each read what the other writes cannot both commit, even if the keys did
// not exist.
func TestCommitPreventsWriteSkew(t *testing.T) {
	c := routertest.New(t, "m")
	all := base.Span{Start: logical("a"), End: logical("zz")}
	for round := range 10 {
		at, _ := read(t, c, 0, 0, "a")
		a, z := "a"+strconv.Itoa(round), "z"+strconv.Itoa(round)
		results := make([]error, 2)
		var wg sync.WaitGroup
		for i, x := range []mvcc.Write{put(a, "1"), put(z, "1")} {
			wg.Go(func() {
				_, results[i] = c.Txns[i].Commit(t.Context(), base.RequestAttempt{},
					&mvcc.Update{Snapshot: at, Reads: []base.Span{all}, Writes: []mvcc.Write{x}}, nil)
			})
		}
		wg.Wait()
		if results[0] == nil && results[1] == nil {
			t.Fatal("both happened")
		}
		for _, err := range results {
			if err != nil && fault.KindOf(err) != fault.Conflict {
				t.Errorf("refused otherwise: %v", err)
			}
		}
	}
}

// A request takes effect once, whichever commit path its attempts take.
func TestCommitIsIdempotent(t *testing.T) {
	c := routertest.New(t, "m")
	_, _ = read(t, c, 0, 0, "a")
	for _, u := range []*mvcc.Update{
		{Writes: []mvcc.Write{put("a", "1"), put("b", "1")}},
		{Writes: []mvcc.Write{put("a", "2"), put("z", "2")}},
		{Writes: []mvcc.Write{put("a", "3"), {Key: logical("none"), Delete: true}}},
	} {
		var by base.RequestAttempt
		if !c.Routers[0].AssignRequestID(&by.Request) {
			t.Fatal("the node knows no time")
		}
		first, err := c.Txns[0].Commit(t.Context(), by, u, nil)
		if err != nil {
			t.Fatal(err)
		}
		by.IsRetry = true
		if again, err := c.Txns[1].Commit(t.Context(), by, u, nil); again != first || err != nil {
			t.Errorf("done at %v, and again at %v, %v", first, again, err)
		}
	}
}

// When a coordinator crashes, requests that wait for its locks continue within seconds, and no
// transaction is partially applied.
func TestRecoveryAfterCoordinatorCrash(t *testing.T) {
	t.Parallel()
	for name, implicit := range map[string]bool{"prepared everywhere": true, "not decided": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := routertest.New(t, "m")
			at, _ := read(t, c, 0, 0, "a")
			reads := []base.Span{point("a")}
			if !implicit {
				reads = append(reads, point("c"))
			}
			id := base.Attempt{Expires: base.TimestampAt(at.Millis() + 10_000), Random: 7}
			m := twophase.NewCoordinator(id, at, reads, [][]mvcc.Write{{put("a", "5")}, {put("z", "5")}}, nil)
			var by base.RequestAttempt
			if !c.Routers[0].AssignRequestID(&by.Request) {
				t.Fatal("the node knows no time")
			}
			for _, msg := range m.Begin() {
				p := msg.Body.(*twophase.Prewrite)
				if _, err := c.Routers[0].Propose(t.Context(), base.PointSpan(p.Anchor()),
					command.Header{Kind: command.KindPrewrite, RequestAttempt: by}, p); err != nil {
					t.Fatal(err)
				}
			}
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
			defer cancel()
			want := "5"
			if !implicit {
				want = ""
			}
			for _, k := range []string{"a", "z"} {
				got := ""
				for done := false; !done && ctx.Err() == nil; {
					reply, err := c.Routers[1].Read(ctx,
						wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: point(k)}}})
					if done = err == nil; done && len(reply.Results[0].KVs) > 0 {
						got = string(reply.Results[0].KVs[0].Value)
					}
				}
				if got != want {
					t.Errorf("%s is %q, want %q", k, got, want)
				}
			}
		})
	}
}

// A live coordinator keeps its locks while a range is slow to prepare its part. A large part gets a
// longer timeout.
func TestRecoveryDoesNotAbortLiveCoordinator(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := routertest.New(t, "d", "h")
		_, _ = read(t, c, 1, 0, "a", "z")
		slow := c.Ranges[2].Range
		var timeout atomic.Uint32
		release := c.Delay(func(m *wire.Call) bool {
			held := m.Method == wire.MethodPropose && m.Range == slow
			if held {
				timeout.Store(max(timeout.Load(), m.TimeoutMS)) // a try at the end of its time has hardly any
			}
			return held
		})
		defer release()
		over := make(chan error, 1)
		go func() {
			large := mvcc.Write{Key: logical("z"), Value: make([]byte, 4<<20)}
			_, err := c.Txns[1].Commit(t.Context(), base.RequestAttempt{},
				&mvcc.Update{Writes: []mvcc.Write{put("a", "1"), large}}, nil)
			over <- err
		}()
		if r := <-c.Recovered; r != observe.Alive {
			t.Errorf("the transaction was ended by others: %v", r)
		}
		release()
		if err := <-over; err != nil {
			t.Error(err)
		}
		if ms := timeout.Load(); ms <= 2000 {
			t.Errorf("the range has %d ms for 4 MiB", ms)
		}
	})
}

// A part is split while its transaction commits. The range with the anchor has resolved the
// transaction and deleted its record, and the sender has crashed. Recovery must still deliver the
// outcome to the range that was split off.
func TestRecoveryResolvesPartSplitDuringCommit(t *testing.T) {
	t.Parallel()
	c := routertest.New(t, "m")
	at, _ := read(t, c, 0, 0, "a")
	id := base.Attempt{Expires: base.TimestampAt(at.Millis() + 3_600_000), Random: 7}
	m := twophase.NewCoordinator(id, at, nil, [][]mvcc.Write{{put("a", "5")}, {put("n", "5"), put("z", "5")}}, nil)
	propose := func(k string, kind command.Kind, body any) command.Result {
		t.Helper()
		res, err := c.Routers[0].Propose(t.Context(), point(k), command.Header{Kind: kind}, body)
		if err != nil {
			t.Fatal(err)
		}
		return res
	}
	commit := base.Timestamp(0)
	for i, msg := range m.Begin() {
		commit = max(commit, propose([]string{"a", "n"}[i], command.KindPrewrite, msg.Body).Responses[0].At)
	}
	outcome := func(k string) *twophase.Resolve {
		return &twophase.Resolve{
			Outcomes: []twophase.Outcome{
				{Attempt: id, Anchor: logical(k), Committed: commit, Spans: []base.Span{point(k)}},
			},
		}
	}
	propose("a", command.KindResolve, outcome("a"))
	route, _ := c.Routers[0].CachedRoute(logical("n"))
	propose("s", command.KindSplit, &command.Split{Key: logical("s"), Right: 99, ConfigEpoch: route.Desc.ConfigEpoch})
	propose("n", command.KindResolve, outcome("n"))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for _, k := range []string{"a", "n", "z"} {
		reply, err := c.Routers[1].Read(ctx, wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: point(k)}}})
		for err != nil && ctx.Err() == nil { // it has waited for the lock as long as it may
			reply, err = c.Routers[1].Read(ctx, wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: point(k)}}})
		}
		if err != nil || len(reply.Results[0].KVs) != 1 {
			t.Errorf("%s is lost: %+v, %v", k, reply.Results, err)
		}
	}
}
