package router

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// played is a router with one range of a topic, led by node 2, which the test plays.
type played struct {
	t   *testing.T
	r   *Router
	tap *wireTap
}

func bubble(t *testing.T, f func(t *testing.T, p *played)) {
	synctest.Test(t, func(t *testing.T) {
		r, tap, _ := newRouter(t)
		start, end := base.PartitionID{Topic: 1}, base.PartitionID{Topic: 2}
		r.Remember(desc(5, string(keys.Partition(start)), string(keys.Partition(end)), 2, 3))
		f(t, &played{t, r, tap})
	})
}

func (p *played) fail(n int, f *fault.Error) { p.reply(n, &wire.Reply{Fault: f}) }

func (p *played) reply(n int, m *wire.Reply) {
	m.ID = p.tap.calls[n].ID
	p.r.peers.Receive(p.tap.to[n], []wire.Message{{Reply: m}})
	synctest.Wait()
}

// pass lets time pass.
func pass(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

// answer is what a caller learned.
type answer[T any] struct {
	v   T
	err error
}

// into lets so many requests into a range at once.
func (p *played) into(n int) {
	p.r.limiter = &admission.RangeLimiter{MaxInFlight: n, MaxWaiting: 1, MaxWait: time.Minute}
}

// first is the first try of each transaction.
var first = base.RequestAttempt{Request: base.RequestID{Client: 1, Number: 2}}

// beginPut begins a put of a key of the range, and returns its outcomes.
func (p *played) beginPut(partition base.Partition) (outcomes *[]answer[base.Timestamp], ok bool) {
	outcomes = new([]answer[base.Timestamp])
	key := keys.Partition(base.PartitionID{Topic: 1, Partition: partition})
	txn := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: base.PointSpan(key)}}}
	ok = p.r.BeginTxn(p.t.Context(), 5*time.Second, first, txn, func(_ *mvcc.TxnResult, at base.Timestamp, err error) {
		*outcomes = append(*outcomes, answer[base.Timestamp]{at, err})
	})
	return outcomes, ok
}

func (p *played) commit(n int, at base.Timestamp) {
	p.reply(n, &wire.Reply{
		Body: command.EncodeResult(nil, &command.Result{Timestamp: at, Txn: &mvcc.TxnResult{Succeeded: true}}),
	})
}

// An asynchronous transaction is sent to the leader immediately, holds its admission slot until the
// response arrives, and completes exactly once.
func TestBeginTxnCompletesOnce(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		p.into(1)
		got, ok := p.beginPut(0)
		if !ok || len(p.tap.calls) != 1 || p.tap.to[0] != 2 || p.tap.calls[0].Method != wire.MethodPropose {
			t.Fatalf("%v; sent %v", ok, p.tap.calls)
		}
		if _, ok := p.beginPut(1); ok {
			t.Fatal("begun although the range has no room")
		}
		p.commit(0, 77)
		p.commit(0, 78) // late
		if len(*got) != 1 || (*got)[0] != (answer[base.Timestamp]{77, nil}) {
			t.Fatalf("got %v", *got)
		}
		if _, ok := p.beginPut(1); !ok {
			t.Fatal("the place in the gate was not given back")
		}
		if _, ok := p.beginPut(1 << 20); ok || len(p.tap.calls) != 2 {
			t.Fatal("begun although the range has no room again")
		}
	})
}

// If an attempt certainly had no effect, the transaction is retried on another node.
func TestBeginTxnRetriesSafeErrors(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		p.into(1)
		got, _ := p.beginPut(0)
		p.fail(0, fault.NotLeaderOf(5, 3))
		if len(p.tap.calls) != 2 || p.tap.to[1] != 3 || len(*got) != 0 {
			t.Fatalf("asked nodes %v, got %v", p.tap.to, *got)
		}
		p.commit(1, 78)
		if len(*got) != 1 || (*got)[0] != (answer[base.Timestamp]{78, nil}) {
			t.Fatalf("got %v", *got)
		}
	})
}

// A node that does not respond may be hung, and the other replicas name it as the leader until they
// elect a new one. No attempt waits for it meanwhile, but if it was only slow, it eventually gets
// the request.
func TestRouterAvoidsUnresponsiveNode(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		hand := p.r.store.Clock().(*clock.Manual)
		got, _ := p.beginPut(0)
		hand.Advance(p.r.opts.Attempt)
		p.fail(0, fault.New(fault.Unavailable, "node 2 did not answer in time"))
		n := 1
		for ; n < 10; n++ {
			pass(2 * maxPause)
			if len(p.tap.calls) != n+1 || p.tap.to[n] != 3 {
				t.Fatalf("asked nodes %v", p.tap.to)
			}
			p.fail(n, fault.NotLeaderOf(5, 2))
		}
		hand.Advance(p.r.opts.Attempt)
		for pass(2 * maxPause); p.tap.to[n] != 2 && n < 15; n++ {
			p.fail(n, fault.NotLeaderOf(5, 2))
			pass(2 * maxPause)
		}
		p.commit(n, 77)
		if len(*got) != 1 || (*got)[0] != (answer[base.Timestamp]{77, nil}) {
			t.Errorf("asked nodes %v, got %v", p.tap.to, *got)
		}
	})
}

// No attempt waits for a node that placement finds silent, unless a follower still hears from it.
func TestRouterSkipsSilentNode(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		p.r.store.Learn(store.Cluster{Silent: []base.NodeID{2}})
		p.beginPut(0)
		n := 0
		for ; n < 6; n++ {
			if p.tap.to[n] != 3 {
				t.Fatalf("asked nodes %v", p.tap.to)
			}
			p.fail(n, fault.NotLeaderOf(5, 0))
			pass(2 * maxPause)
		}
		p.fail(n, fault.NotLeaderOf(5, 2))
		if pass(2 * maxPause); p.tap.to[n+1] != 2 {
			t.Fatalf("after a redirect, asked nodes %v", p.tap.to)
		}
		p.commit(n+1, 77)
	})
}

// A new leader of the system range can call itself silent before its own first heartbeat arrives.
func TestHeartbeatsReachASystemLeaderThatWasCalledSilent(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		p.r.store.Learn(store.Cluster{Silent: []base.NodeID{2}})
		d := desc(base.SystemRange, "", "a", 2, 3)
		q := &Request{router: p.r, route: &Route{d, 2}}
		if to := q.Leader(); to != 2 {
			t.Errorf("the request goes to node %d", to)
		}
	})
}

// A transaction is also retried after an unknown outcome, with the same request ID. From then on,
// only a result from the state machine gives the caller a definite outcome (K10).
func TestRouterRetriesUnknownOutcome(t *testing.T) {
	for name, x := range map[string]struct {
		last *fault.Error // how the second try fails
		from string
		want fault.Kind
	}{
		"done":                     {nil, "apply", 0},
		"refused":                  {fault.New(fault.NotFound, "no such key"), "apply", fault.NotFound},
		"too old":                  {fault.New(fault.UnknownOutcome, "too old"), "apply", fault.UnknownOutcome},
		"the second had no effect": {fault.New(fault.DiskFull, "no space"), "replica", fault.UnknownOutcome},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(t *testing.T, p *played) {
				got, _ := p.beginPut(0)
				p.fail(0, fault.New(fault.UnknownOutcome, "perhaps"))
				pass(time.Second)
				if len(*got) != 0 || len(p.tap.calls) != 2 {
					t.Fatalf("got %v after %d calls", *got, len(p.tap.calls))
				}
				for i, again := range []bool{false, true} {
					if h, err := command.DecodeHeader(p.tap.calls[i].Body); err != nil ||
						h.RequestAttempt != (base.RequestAttempt{Request: first.Request, IsRetry: again}) {
						t.Errorf("try %d is %+v, %v", i, h, err)
					}
				}
				switch {
				case x.last == nil:
					p.commit(1, 77)
				case x.from == "apply":
					p.reply(1, &wire.Reply{Body: command.EncodeResult(nil, &command.Result{Rejection: x.last})})
				default:
					p.fail(1, x.last)
				}
				if len(*got) != 1 || fault.KindOf((*got)[0].err) != x.want || len(p.tap.calls) != 2 {
					t.Errorf("got %v after %d calls, want %v", *got, len(p.tap.calls), x.want)
				}
			})
		})
	}
}

// On a node that is shutting down, requests end in time even if their range does not respond. Their
// clients retry on another node.
func TestRequestsEndOnShutdown(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		p.r.EndWithin(300 * time.Millisecond)
		put, _ := p.beginPut(0)
		var read []error
		req := wire.ReadRequest{
			Newest: true, Reads: []wire.Read{{Span: base.PointSpan(keys.Partition(base.PartitionID{Topic: 1}))}},
		}
		p.r.BeginRead(t.Context(), 5*time.Second, req, func(_ wire.ReadReply, err error) { read = append(read, err) })
		var waited error
		go func() { _, waited = p.r.Read(t.Context(), req) }()
		pass(300 * time.Millisecond)
		if len(*put) != 1 || fault.KindOf((*put)[0].err) != fault.UnknownOutcome {
			t.Errorf("the write got %v", *put)
		}
		if len(read) != 1 || fault.KindOf(read[0]) != fault.Stopped || fault.KindOf(waited) != fault.Stopped {
			t.Errorf("the reads got %v and %v", read, waited)
		}
	})
}

// A node without a local replica forwards the read to the leader.
func TestBeginReadForwardsToLeader(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		req := wire.ReadRequest{
			Newest: true, Reads: []wire.Read{{Span: base.PointSpan(keys.Partition(base.PartitionID{Topic: 1}))}},
		}
		var got []answer[base.Timestamp]
		done := func(reply wire.ReadReply, err error) { got = append(got, answer[base.Timestamp]{reply.At, err}) }
		if p.r.BeginRead(t.Context(), time.Second, req, done) {
			t.Fatal("begun although the time is too short for two barriers")
		}
		if !p.r.BeginRead(t.Context(), 5*time.Second, req, done) || len(p.tap.calls) != 1 ||
			p.tap.calls[0].Method != wire.MethodRead {
			t.Fatalf("sent %v", p.tap.calls)
		}
		p.reply(0, &wire.Reply{Body: (&wire.ReadReply{At: 7, Results: make([]mvcc.RangeResult, 1)}).Append(nil)})
		if len(got) != 1 || got[0] != (answer[base.Timestamp]{v: 7}) {
			t.Fatalf("got %v", got)
		}
	})
}

// judged is a task that notes the order in which requests end.
type judged struct {
	order *[]int
	i     int
}

func (judged) Send(*Request) {}
func (j judged) Done(error)  { *j.order = append(*j.order, j.i) }

// Asynchronous reads resume together once their read index arrives, after the synchronous reads
// have been woken.
func TestAsyncReadsResumeTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _, _ := newRouter(t)
		waits := &readTask{Request: Request{steps: make(chan func(), 1)}}
		var order []int
		begun := func(i int) *readTask {
			return &readTask{Request: Request{router: r, ctx: t.Context(), Task: judged{&order, i}}}
		}
		r.allowed([]*readTask{begun(0), waits, begun(1), begun(2)}, 7,
			fault.New(fault.Corrupt, "an error that ends them"))
		if len(waits.steps) != 1 {
			t.Error("the read with a caller was not told")
		}
		synctest.Wait()
		if !slices.Equal(order, []int{0, 1, 2}) {
			t.Errorf("went on in order %v", order)
		}
	})
}

// Txn returns when the response arrives. If the caller cancels first, it immediately reports an
// unknown outcome.
func TestTxnReturnsOnResponseOrCancellation(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		key := keys.Partition(base.PartitionID{Topic: 1})
		put := func(ctx context.Context) *answer[base.Timestamp] {
			a := &answer[base.Timestamp]{}
			go func() {
				_, a.v, a.err = p.r.Txn(ctx, first,
					&mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: base.PointSpan(key)}}})
			}()
			synctest.Wait()
			return a
		}
		done := put(t.Context())
		p.commit(0, 77)
		synctest.Wait()
		if *done != (answer[base.Timestamp]{v: 77}) {
			t.Errorf("got %v", *done)
		}
		ctx, cancel := context.WithCancel(t.Context())
		left := put(ctx)
		cancel()
		synctest.Wait()
		if fault.KindOf(left.err) != fault.UnknownOutcome || !errors.Is(left.err, context.Canceled) {
			t.Errorf("got %v", *left)
		}
		p.commit(1, 78) // late
		synctest.Wait()
		if left.v != 0 {
			t.Errorf("got %v", *left)
		}
	})
}

// A command carries the span epoch of its route. If the range rejects that epoch, the next attempt
// uses the current route from the catalogue.
func TestCommandsCarryTheSpanEpoch(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		epoch := func(n int) uint64 {
			h, err := command.DecodeHeader(p.tap.calls[n].Body)
			if err != nil {
				t.Fatal(err)
			}
			return h.SpanEpoch
		}
		d := desc(5, string(keys.Partition(base.PartitionID{Topic: 1})),
			string(keys.Partition(base.PartitionID{Topic: 2})), 2, 3)
		d.SpanEpoch = 7
		p.r.Remember(d)
		got, _ := p.beginPut(0)
		if epoch(0) != 7 {
			t.Fatalf("planned at epoch 7, sent with %d", epoch(0))
		}
		p.reply(0, &wire.Reply{
			Body: command.EncodeResult(nil, &command.Result{Rejection: fault.New(fault.WrongRange, "split")}),
		})
		if len(p.tap.calls) != 2 || p.tap.calls[1].Method != wire.MethodRead ||
			p.tap.calls[1].Range != base.SystemRange {
			t.Fatalf("the catalogue was not asked: %v", p.tap.calls)
		}
		d.SpanEpoch = 8
		record := mvcc.KeyValue{Value: catalogue.RangeTable.Encode(&d)}
		p.reply(1, &wire.Reply{
			Body: (&wire.ReadReply{Results: []mvcc.RangeResult{{KVs: []mvcc.KeyValue{record}}}}).Append(nil),
		})
		if len(p.tap.calls) != 3 || epoch(2) != 8 {
			t.Fatalf("sent %v", p.tap.calls)
		}
		p.commit(2, 77)
		if len(*got) != 1 || (*got)[0] != (answer[base.Timestamp]{v: 77}) {
			t.Fatalf("got %v", *got)
		}
	})
}

// The descriptors in a routing error are enough for the next attempt, so the catalogue is not read
// (R5).
func TestRouterLearnsRoutesFromError(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		at := func(n base.Partition) string {
			return string(keys.Partition(base.PartitionID{Topic: 1, Partition: n}))
		}
		left, right := desc(5, at(0), at(8), 2, 3), desc(6, at(8), at(16), 2, 3)
		left.SpanEpoch, right.SpanEpoch = 2, 2
		got, _ := p.beginPut(9)
		split := fault.New(fault.WrongRange, "split")
		split.Leader, split.Routes = 3, []base.RangeDescriptor{left, right}
		p.reply(0, &wire.Reply{Body: command.EncodeResult(nil, &command.Result{Rejection: split})})
		if len(p.tap.calls) != 2 || p.tap.calls[1].Range != 6 || p.tap.to[1] != 3 {
			t.Fatalf("asked nodes %v: %v", p.tap.to, p.tap.calls)
		}
		p.commit(1, 77)
		if len(*got) != 1 || (*got)[0] != (answer[base.Timestamp]{v: 77}) {
			t.Fatalf("got %v", *got)
		}
		if rt, _ := p.r.CachedRoute([]byte(at(0))); rt.Desc.Range != 5 || rt.Desc.SpanEpoch != 2 {
			t.Errorf("of the left side is known: %+v", rt.Desc)
		}
	})
}

// An asynchronous request without a cached route starts with a catalogue lookup.
func TestBeginLooksUpUnknownRoute(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		rt, _ := p.r.CachedRoute(keys.Partition(base.PartitionID{Topic: 1}))
		p.r.Forget(rt.Desc.Span)
		got, ok := p.beginPut(3)
		if !ok || len(p.tap.calls) != 1 || p.tap.calls[0].Range != base.SystemRange {
			t.Fatalf("begun: %v; sent %v", ok, p.tap.calls)
		}
		record := mvcc.KeyValue{Value: catalogue.RangeTable.Encode(&rt.Desc)}
		p.reply(0, &wire.Reply{
			Body: (&wire.ReadReply{Results: []mvcc.RangeResult{{KVs: []mvcc.KeyValue{record}}}}).Append(nil),
		})
		p.commit(1, 77)
		if len(*got) != 1 || (*got)[0] != (answer[base.Timestamp]{v: 77}) {
			t.Fatalf("got %v", *got)
		}
	})
}

// A request that runs into a lock is retried on the same node until the transaction has finished.
func TestRequestsWaitForLocks(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		locked := fault.New(fault.Locked, "a transaction has locked the key")
		put, _ := p.beginPut(0)
		for n := range 8 {
			p.reply(n, &wire.Reply{Body: command.EncodeResult(nil, &command.Result{Rejection: locked})})
			pass(2 * maxPause)
			if len(p.tap.calls) != n+2 || p.tap.to[n+1] != 2 {
				t.Fatalf("asked nodes %v", p.tap.to)
			}
		}
		p.commit(8, 77)
		if len(*put) != 1 || (*put)[0] != (answer[base.Timestamp]{77, nil}) {
			t.Errorf("the write got %v", *put)
		}
	})
}

// A read that has waited for a lock until its deadline reports the lock, even if its last attempt
// timed out. A timeout of an attempt that had enough time replaces the lock as the cause.
func TestShortenedAttemptDoesNotHideLock(t *testing.T) {
	for lockedFor, want := range map[time.Duration]fault.Kind{
		4500 * time.Millisecond: fault.Locked, time.Second: fault.Deadline,
	} {
		bubble(t, func(t *testing.T, p *played) {
			span := base.PointSpan(keys.Partition(base.PartitionID{Topic: 1}))
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			defer cancel()
			const attemptDuration = 250 * time.Millisecond
			var elapsed time.Duration
			err := p.r.Do(ctx, &Request{Span: span, Task: Attempt(func(q *Request) {
				kind := fault.Deadline
				if elapsed < lockedFor {
					kind = fault.Locked
				}
				elapsed += attemptDuration
				p.r.store.Clock().(*clock.Manual).Advance(attemptDuration)
				q.HandleResponse(fault.New(kind, "the attempt failed"))
			})})
			if fault.KindOf(err) != want {
				t.Errorf("after a lock of %v, the read failed with %v, want %v", lockedFor, err, want)
			}
		})
	}
}
