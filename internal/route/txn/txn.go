// Package txn commits transactions whose keys are in several ranges, and ends those whose
// coordinator is silent. It hosts the machines of package twophase: it gives them time, randomness
// and other tries, and each message to a range is a request of the router. It does not know the
// APIs of the gateways.
package txn

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Options configure Transactions.
type Options struct {
	Router *router.Router
	Store  *store.Store
	Peers  *rpc.Peers
	// Number returns 64 random bits, which name an attempt.
	Number  func() uint64
	Observe *observe.Listener // nil: nobody listens
	// Waiting runs work that waits for ranges, and does not hold up the caller. nil: on a
	// goroutine. The simulator has its own.
	Waiting func(work func(Ranges))
}

// Transactions commits transactions through one node. Safe for concurrent use.
type Transactions struct {
	router   *router.Router
	store    *store.Store
	peers    *rpc.Peers
	run      *router.Runtime
	number   func() uint64
	listener *observe.Listener
	wait     func(work func(Ranges)) // see Options.Waiting
	// resolutions wait for the next command to their range.
	resolutions coalesce.Queue[base.RangeID, *resolution]

	recovered atomic.Uint64 // recoveries that ended a transaction

	mu           sync.Mutex
	recoveries   map[base.Attempt]struct{} // under way
	coordinating map[base.Attempt]struct{} // that this node coordinates
	deciding     map[base.RangeID]bool     // see Decide
	stalled      map[base.RangeID]error    // why guards of a range were last postponed
}

// New returns the transactions of a node.
func New(o Options) *Transactions {
	if o.Observe == nil {
		o.Observe = observe.Join()
	}
	t := &Transactions{
		listener:     o.Observe,
		router:       o.Router,
		store:        o.Store,
		peers:        o.Peers,
		run:          o.Router.Runtime(),
		number:       o.Number,
		wait:         o.Waiting,
		recoveries:   make(map[base.Attempt]struct{}),
		coordinating: make(map[base.Attempt]struct{}),
		deciding:     make(map[base.RangeID]bool),
		stalled:      make(map[base.RangeID]error),
	}
	if t.wait == nil {
		t.wait = func(work func(Ranges)) { go work(nodeRanges{t}) }
	}
	o.Peers.Handle(wire.MethodCoordinates, t.handleCoordinates)
	t.resolutions.Senders, t.resolutions.Limit, t.resolutions.Weigh = maxResolvesInFlight, maxResolveBatch, func(*resolution) int { return 1 }
	return t
}

const (
	// MaxRanges is the largest number of ranges that one transaction writes.
	MaxRanges = 128
	// attemptLifetime is how long after its begin an attempt can be prepared.
	attemptLifetime = 10 * time.Second
	// messageTimeout is how long a range may take for a message.
	messageTimeout = 2 * time.Second
	// minPrewriteRate is how many bytes a range prepares in a second at least. So a large part has more
	// time.
	minPrewriteRate = 1 << 20
	// maxPause bounds the pause between two attempts.
	maxPause = 250 * time.Millisecond
	// maxLockRetries is how often a coordinator, which holds locks, looks at a lock of another one before it
	// gives up its own. Else two could wait for each other.
	maxLockRetries = 3
)

// Commit does an update and returns its commit timestamp. If all its keys are in one range, that is
// one log entry. It is tried again until its time is over, and takes effect once (K10).
//
// items are what it does to events. One that cannot be done refuses all, with a fault of kind
// ItemRefused.
func (t *Transactions) Commit(
	ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (at base.Timestamp, err error) {
	if err := timeline.ValidateItems(items); err != nil {
		return 0, err
	}
	if t.store.Level() < command.TwophaseLevel {
		if len(items) > 0 {
			return 0, errTooOld
		}
		return t.router.Commit(ctx, by, u)
	}
	x, several, begun := t.newTransaction(ctx, by, u, items), true, t.store.Clock().Coarse()
	if g, unknown := x.group(); len(items) == 0 && (g.singleRange || unknown != nil) {
		at, err = t.router.Commit(ctx, by, u)
		several = fault.KindOf(err) == fault.CrossRange
		// After an attempt with an unknown outcome, only the same request id makes it safe to
		// continue.
		if err != nil && !several && by.Request != (base.RequestID{}) &&
			errors.Is(err, fault.New(fault.CrossRange, "")) {
			several, x.by.IsRetry, x.ambiguous = true, true, true
		}
	}
	if several {
		at, err = x.commit(ctx)
	}
	t.listener.Transacted(observe.Transaction{
		Several: several, End: endOf(err), Attempts: x.attemptCount(), Took: t.store.Clock().Coarse().Sub(begun),
	})
	return at, err
}

var errTooOld = fault.New(fault.Unimplemented,
	"nodes of this cluster run a version that does not know events in transactions").
	WithRemedy("upgrade all nodes")

// commit does the update in several ranges. Only here does it wait at a gate, before anything is
// locked: those inside may wait for its locks.
func (x *transaction) commit(ctx context.Context) (base.Timestamp, error) {
	t := x.Transactions
	if !t.router.NameRequest(&x.by.Request) {
		if err := t.router.CheckRequest(ctx, x.by.Request); err != nil {
			return 0, err
		}
		t.router.NameRequest(&x.by.Request) // the node knows the time by now
	}
	ctx, cancel := t.router.Bound(ctx)
	defer cancel()
	x.ctx = ctx
	leave, err := t.router.Enter(ctx, x.first())
	if err != nil {
		return 0, err
	}
	defer leave()
	type end struct {
		at  base.Timestamp
		err error
	}
	over := make(chan end, 1)
	until, _ := ctx.Deadline()
	t.begin(x, time.Until(until), func(at base.Timestamp, err error) { over <- end{at, err} })
	select {
	case e := <-over:
		return e.at, e.err
	case <-ctx.Done():
		return 0, x.timeoutError()
	}
}

// endOf returns how a transaction ended.
func endOf(err error) observe.End {
	switch fault.KindOf(err) {
	case 0:
		return observe.Committed
	case fault.Conflict, fault.Compacted:
		return observe.Conflict
	case fault.UnknownOutcome:
		return observe.Unknown
	}
	return observe.Failed
}

func tooManyRanges(ranges int) error {
	return fault.New(fault.TooLarge, "the transaction writes keys of %d ranges, and may write those of %d",
		ranges, MaxRanges).
		WithRemedy("do it in several transactions")
}

// Begin begins an update that has a request id, and takes no place at a gate. done is called once,
// within timeout, on a goroutine that must not be blocked.
func (t *Transactions) Begin(
	timeout time.Duration, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
	done func(base.Timestamp, error),
) {
	t.begin(t.newTransaction(context.Background(), by, u, items), timeout, done)
}

func (t *Transactions) begin(x *transaction, timeout time.Duration, done func(base.Timestamp, error)) {
	x.deadline, x.done = t.store.Clock().Mono().Add(timeout), done
	x.commitAttempt()
}

// transaction is one request. Its attempts follow one another.
type transaction struct {
	*Transactions
	ctx      context.Context // of its caller
	by       base.RequestAttempt
	snapshot base.Timestamp
	reads    []base.Span
	writes   []mvcc.Write    // in the order of their keys
	items    []timeline.Item // by partition
	deadline clock.Mono
	done     func(base.Timestamp, error)

	mu        sync.Mutex
	attempts  int   // that were given up
	inFlight  bool  // an attempt is under way
	lastErr   error // why the last one did not commit
	ambiguous bool  // one may have committed, or still do so
}

func (t *Transactions) newTransaction(
	ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) *transaction {
	x := &transaction{
		Transactions: t,
		ctx:          ctx,
		by:           by,
		snapshot:     u.Snapshot,
		reads:        u.Reads,
		writes:       slices.Clone(u.Writes),
		items:        slices.Clone(items),
		ambiguous:    by.IsRetry,
	}
	slices.SortFunc(x.writes, func(a, b mvcc.Write) int { return bytes.Compare(a.Key, b.Key) })
	for i := range x.items {
		x.items[i].Index = uint32(i)
	}
	slices.SortStableFunc(x.items, func(a, b timeline.Item) int {
		return cmp.Or(cmp.Compare(a.Partition.Topic, b.Partition.Topic),
			cmp.Compare(a.Partition.Partition, b.Partition.Partition))
	})
	return x
}

// first returns the lowest key that the transaction changes. Partitions stand behind all keys.
func (x *transaction) first() []byte {
	if len(x.writes) > 0 {
		return x.writes[0].Key
	}
	return keys.Partition(x.items[0].Partition)
}

// grouped is what a transaction changes, one list for each range.
type grouped struct {
	writes      [][]mvcc.Write
	items       [][]timeline.Item
	singleRange bool // one range has all keys, those that were read included, and there are no items
}

// group sorts what the transaction changes by range, as far as this node knows. If the range of a
// key is unknown, it returns that key.
func (x *transaction) group() (g grouped, unknown []byte) {
	if g.writes, unknown = groupBy(x, x.writes, func(w *mvcc.Write) []byte { return w.Key }); unknown != nil {
		return g, unknown
	}
	if g.items, unknown = groupBy(x, x.items, func(it *timeline.Item) []byte {
		return keys.Partition(it.Partition)
	}); unknown != nil {
		return g, unknown
	}
	if len(g.writes) == 1 && len(g.items) == 0 {
		rt, ok := x.router.Known(x.first())
		g.singleRange = ok && !slices.ContainsFunc(x.reads, func(s base.Span) bool { return !rt.Desc.Span.Contains(s) })
	}
	return g, nil
}

// groupBy cuts a list where another range begins.
func groupBy[T any](x *transaction, list []T, key func(*T) []byte) (groups [][]T, unknown []byte) {
	var rt *router.Route
	from := 0
	for i := range list {
		if k := key(&list[i]); rt == nil || !rt.Desc.Span.ContainsKey(k) {
			var ok bool
			if rt, ok = x.router.Known(k); !ok {
				return nil, k
			}
			groups, from = append(groups, nil), i
		}
		groups[len(groups)-1] = list[from : i+1 : i+1]
	}
	return groups, nil
}

// commitAttempt tries once to commit.
func (x *transaction) commitAttempt() {
	switch g, unknown := x.group(); {
	case unknown != nil:
		x.lookUp(unknown, func(err error) {
			if err != nil {
				x.failed(twophase.Verdict{Cause: err})
				return
			}
			x.commitAttempt()
		})
	case len(g.writes)+len(g.items) > MaxRanges:
		x.failed(twophase.Verdict{Cause: tooManyRanges(len(g.writes) + len(g.items))})
	case g.singleRange:
		x.commitOnePhase()
	default:
		x.commitTwoPhase(g)
	}
}

// commitOnePhase has the one range that holds all keys do the update.
func (x *transaction) commitOnePhase() {
	x.markInFlight()
	u := &mvcc.Update{Snapshot: x.snapshot, Reads: x.reads, Writes: x.writes}
	o := x.newProposal(x.writes[0].Key, x.timeLeft(), command.Header{Kind: command.KindUpdate, RequestAttempt: x.requestAttempt()},
		func(*router.Route) any { return u })
	o.Span = hull(x.writes)
	for _, read := range x.reads {
		o.Span = router.Join(o.Span, read)
	}
	o.begin(func(res command.Result, err error) {
		if err == nil {
			x.done(res.Timestamp, nil)
			return
		}
		x.failed(twophase.Verdict{
			Cause: err, Final: twophase.Final(err), Ambiguous: fault.KindOf(err) == fault.UnknownOutcome,
		})
	})
}

// requestAttempt names the request in a command.
func (x *transaction) requestAttempt() base.RequestAttempt {
	return base.RequestAttempt{Request: x.by.Request, IsRetry: x.by.IsRetry || x.attemptCount() > 1}
}

// attemptCount returns how many attempts there were, with the present one.
func (x *transaction) attemptCount() int {
	x.mu.Lock()
	defer x.mu.Unlock()
	return 1 + x.attempts
}

// commitTwoPhase plays the coordinator of one attempt.
func (x *transaction) commitTwoPhase(g grouped) {
	x.markInFlight()
	id := base.NewAttempt(base.TimestampAt(x.store.Timestamps().OracleTime()+attemptLifetime.Milliseconds()), x.store.Node(),
		x.number())
	m, reported := twophase.NewCoordinator(id, x.snapshot, x.reads, g.writes, g.items), false
	x.setCoordinating(id, true)
	x.runMachine(m, x.requestAttempt(), func(bool) {
		if m.Ended() {
			x.setCoordinating(id, false)
		}
		v := m.Verdict()
		if v == nil || reported {
			return
		}
		reported = true
		if v.Committed != 0 {
			x.done(v.Committed, nil)
		} else {
			x.failed(*v)
		}
	})
}

// markInFlight notes that an attempt is under way.
func (x *transaction) markInFlight() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.inFlight = true
}

// failed takes note of an attempt that did not commit, and begins the next one after a pause.
func (x *transaction) failed(v twophase.Verdict) {
	x.mu.Lock()
	d := min(2*time.Millisecond<<min(x.attempts, 8), maxPause)
	x.attempts++
	x.inFlight, x.lastErr, x.ambiguous = false, v.Cause, x.ambiguous || v.Ambiguous
	cause := fault.As(v.Cause)
	final := v.Ends(x.ambiguous)
	x.mu.Unlock()
	if final {
		x.done(0, v.Cause)
		return
	}
	if h := cause.Holder; h != nil && h.Request == x.by.Request {
		x.Recover(h) // it is an earlier try, whose coordinator may be silent
	}
	d = max(d/4+x.run.Random(d), time.Duration(cause.RetryAfterMS)*time.Millisecond)
	if x.ctx.Err() != nil || x.deadline.Sub(x.store.Clock().Mono()) <= d {
		x.done(0, x.timeoutError())
		return
	}
	x.run.AfterFunc(d, x.commitAttempt)
}

// timeLeft is how long a request to a range may take at most.
func (x *transaction) timeLeft() time.Duration {
	return max(router.ShortestBegun, x.deadline.Sub(x.store.Clock().Mono()))
}

// timeoutError is the error of a transaction whose time is over, or whose caller has left.
func (x *transaction) timeoutError() error {
	x.mu.Lock()
	defer x.mu.Unlock()
	switch {
	case x.inFlight || x.ambiguous:
		return fault.Wrap(fault.UnknownOutcome, x.lastErr,
			"the transaction could not be ended in time; it may or may not take effect").
			WithRemedy("try it again with the same request id, or read what it should have written")
	case x.ctx.Err() == context.Canceled:
		return fault.Wrap(fault.Cancelled, x.ctx.Err(), "the caller went away")
	case x.lastErr == nil:
		return fault.New(fault.Deadline, "the ranges of the transaction could not be looked up in time").
			WithRemedy("try it again")
	}
	return x.lastErr // nothing was done
}
