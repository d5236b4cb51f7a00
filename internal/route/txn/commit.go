package txn

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// MaxRanges is the maximum number of ranges that one transaction may write.
	MaxRanges = 128
	// attemptLifetime is the maximum age of a commit attempt. Ranges reject the prewrites of an
	// attempt that started longer ago.
	attemptLifetime = 10 * time.Second
	// messageTimeout is how long a range has to respond to a message.
	messageTimeout = 2 * time.Second
	// minPrewriteRate is the lowest throughput that a prewrite is expected to achieve, in bytes per
	// second. A large prewrite gets a longer timeout, based on this rate.
	minPrewriteRate = 1 << 20
	// maxPause caps the backoff between two attempts.
	maxPause = 250 * time.Millisecond
	// maxLockRetries limits how often a coordinator retries when it finds another transaction's
	// lock while validating its reads. At the limit, the coordinator aborts and releases its own
	// locks. Otherwise two coordinators could deadlock.
	maxLockRetries = 3
)

// Commit atomically commits an update and returns its commit timestamp. If all keys are in one
// range, the commit needs a single log entry. Otherwise it uses a two-phase commit. Commit retries
// failed attempts until the deadline, and the request takes effect at most once (K10).
//
// The argument `items` holds the transaction's operations on events. If one of them cannot be
// executed, the whole transaction fails with an ItemRefused error. On success, Commit sets the
// Outcome of the items that publish.
func (t *Transactions) Commit(
	ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (at base.Timestamp, err error) {
	if err := timeline.ValidateItems(items, t.store.Level()); err != nil {
		return 0, err
	}
	x := t.newTransaction(ctx, by, u, items)
	begun := t.store.Clock().Coarse()
	several := !x.mayFitOneRange()
	if !several {
		at, err = t.router.Commit(ctx, by, u)
		hasRequestID := by.Request != (base.RequestID{})
		switch {
		case fault.KindOf(err) == fault.CrossRange: // nothing has taken effect
			several = true
		case crossesRanges(err) && hasRequestID:
			// The range was split after a single-range attempt ended with an unknown outcome. The
			// transaction now needs a two-phase commit. That commit must reuse the request ID, or
			// the update could be applied twice, so it needs an ID that the caller has supplied.
			several = true
			x.by.IsRetry = true
			x.ambiguous = true
		}
	}
	if several {
		at, err = x.commit(ctx)
	}
	if err == nil {
		x.reportOutcomes(items)
	}
	t.listener.Transacted(observe.Transaction{
		Several: several, End: endOf(err), Attempts: x.attemptCount(), Took: t.store.Clock().Coarse().Sub(begun),
	})
	return at, err
}

// mayFitOneRange reports whether the router should attempt the transaction as a single command.
func (x *transaction) mayFitOneRange() bool {
	if len(x.items) > 0 {
		return false
	}
	g, unknown := x.group()
	if unknown != nil {
		// The router looks up the routes, and rejects the update if there are several. The delete
		// of a span needs span locks even within one range.
		return !mvcc.DeletesSpans(x.writes)
	}
	return g.singleRange
}

// crossesRanges reports whether a single-range request ended because its keys are in several
// ranges. Unless that is also the kind of the error, an earlier attempt may have taken effect.
func crossesRanges(err error) bool {
	return err != nil && errors.Is(err, fault.New(fault.CrossRange, ""))
}

// reportOutcomes sets the outcomes of a committed transaction in the caller's items.
func (x *transaction) reportOutcomes(items []timeline.Item) {
	for i := range items {
		if e := items[i].Publish; e != nil && e.MessageID == "" {
			items[i].Outcome = timeline.OutcomePublished // without an ID, it cannot be a duplicate
		} else {
			items[i].Outcome = x.outcomes[uint32(i)]
		}
	}
}

// commit commits an update that spans several ranges. It waits for admission control only once,
// before it takes any lock. Waiting while holding locks could deadlock, because admitted requests
// may themselves be waiting for those locks.
func (x *transaction) commit(ctx context.Context) (base.Timestamp, error) {
	t := x.Transactions
	if err := t.router.EnsureRequestID(ctx, &x.by.Request); err != nil {
		return 0, err
	}
	ctx, cancel := t.router.WithTimeout(ctx)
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
	over := make(chan end, 1) // buffered, because an attempt can end after this function
	until, _ := ctx.Deadline()
	t.begin(x, time.Until(until), func(at base.Timestamp, err error) { over <- end{at, err} })
	select {
	case e := <-over:
		return e.at, e.err
	case <-ctx.Done():
		return 0, x.timeoutError()
	}
}

// endOf classifies the result of a transaction for metrics.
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

func (x *transaction) tooManyRanges(ranges int) error {
	remedy := "split it into several transactions"
	if mvcc.DeletesSpans(x.writes) {
		remedy = "list the ranges with `almanac cluster ranges`, and delete in parts with `almanac kv del KEY END`"
	}
	return fault.New(fault.TooLarge, "the transaction writes to %d ranges, but the limit is %d",
		ranges, MaxRanges).
		WithRemedy("%s", remedy)
}

// Begin is the asynchronous form of Commit. It requires a request ID and bypasses admission
// control. It calls the callback `done` exactly once, before the timeout expires. The callback must
// not block.
func (t *Transactions) Begin(
	timeout time.Duration, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
	done func(base.Timestamp, error),
) {
	t.begin(t.newTransaction(context.Background(), by, u, items), timeout, done)
}

func (t *Transactions) begin(x *transaction, timeout time.Duration, done func(base.Timestamp, error)) {
	x.deadline = t.store.Clock().Mono().Add(timeout)
	x.done = done
	x.commitAttempt()
}

// transaction is the state of one commit request. Its attempts run one after another.
type transaction struct {
	*Transactions
	ctx      context.Context // the caller's context
	by       base.RequestAttempt
	snapshot base.Timestamp
	reads    []base.Span
	writes   []mvcc.Write    // sorted by key
	items    []timeline.Item // sorted by partition
	deadline clock.Mono
	done     func(base.Timestamp, error)
	outcomes map[uint32]timeline.PublishOutcome // of the attempt that committed; set before `done` is called

	mu        sync.Mutex
	attempts  int   // number of failed attempts
	inFlight  bool  // an attempt is in progress
	lastErr   error // the error of the last failed attempt
	ambiguous bool  // an earlier attempt may have committed, or may still commit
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
	// Outcomes and errors name an item by its index in the caller's list. The sort is stable, so
	// that the items of a partition keep their order.
	for i := range x.items {
		x.items[i].Index = uint32(i)
	}
	slices.SortStableFunc(x.items, func(a, b timeline.Item) int {
		return cmp.Or(cmp.Compare(a.Partition.Topic, b.Partition.Topic),
			cmp.Compare(a.Partition.Partition, b.Partition.Partition))
	})
	return x
}

// first returns the lowest key that the transaction changes. That is a user key if there is one,
// because the keys of topic partitions sort after all user keys.
func (x *transaction) first() []byte {
	if len(x.writes) > 0 {
		return x.writes[0].Key
	}
	return keys.Partition(x.items[0].Partition)
}
