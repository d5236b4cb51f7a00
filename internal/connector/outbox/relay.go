package outbox

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/network/wait"
)

// DefaultPollInterval is the default of Options.PollInterval.
const DefaultPollInterval = 20 * time.Millisecond

const (
	maxBatchRows       = 2000
	maxBatchesInFlight = 16 // bounds the relay's memory
	minRetryDelay      = 250 * time.Millisecond
	maxRetryDelay      = 4 * time.Second
	// credentialsTimeout is how long authentication may fail before the relay stops. A rotation
	// changes a server and the relay's files at different moments, so one failure is not final.
	// But only a restart reads the environment, a token or the system's CAs again.
	credentialsTimeout = 15 * time.Second
)

// Options are the settings of a relay.
type Options struct {
	Keyspace     string        // holds the receipts; all relays of an outbox must use the same
	PollInterval time.Duration // the pause between two searches for new rows
	KeepApplied  time.Duration // how long PostgreSQL keeps applied rows for Replay; 0 keeps none
	Log          *slog.Logger  // nil discards the log
}

// Relay applies the rows of an outbox to a cluster. Any number of relays can serve one outbox.
type Relay struct {
	db       *Database
	client   *client.Client
	opts     Options
	inFlight *semaphore.Weighted
	counters counters
	now      func() time.Time

	keepsBatches bool // if false, the relay never touches almanac.outbox_applied

	duplicateLogs sync.Map // a *rate.Limiter for each topic that has dropped an event
}

// NewRelay returns a relay that is not running yet. The client should have a short RetryFor, or
// topics that wait for their rate limits can use up the batches in flight.
func NewRelay(db *Database, c *client.Client, o Options) *Relay {
	o.PollInterval = cmp.Or(o.PollInterval, DefaultPollInterval)
	o.Log = cmp.Or(o.Log, slog.New(slog.DiscardHandler))
	return &Relay{
		db:       db,
		client:   c,
		opts:     o,
		inFlight: semaphore.NewWeighted(maxBatchesInFlight),
		counters: newCounters(),
		now:      time.Now,

		keepsBatches: o.KeepApplied > 0,
	}
}

// Run relays rows until ctx ends, and then returns nil. It fails if it cannot use both sides at the
// start, if they disagree, or if authentication keeps failing. It retries after all other errors.
func (r *Relay) Run(ctx context.Context) error {
	err := r.checkSides(ctx)
	if ctx.Err() != nil {
		return nil
	}
	if err != nil {
		return err
	}
	r.warnOfHistory(ctx)
	r.opts.Log.Info("the relay is running")
	group, ctx := errgroup.WithContext(ctx)
	group.Go(func() error { return r.poll(ctx, group) })
	if r.keepsBatches {
		group.Go(func() error {
			r.pruneKeptPeriodically(ctx)
			return nil
		})
	}
	return group.Wait()
}

// checkSides fails unless PostgreSQL accepts writes, and agrees with Almanac on every topic.
func (r *Relay) checkSides(ctx context.Context) error {
	if err := r.db.CheckWritable(ctx); err != nil {
		return err
	}
	if r.keepsBatches {
		if err := r.db.checkKeptTable(ctx); err != nil {
			return err
		}
	}
	found, err := r.disagreements(ctx)
	if err != nil || len(found) == 0 {
		return err
	}
	for _, d := range found {
		r.reportHold(ctx, d.topic, d)
	}
	return found[0]
}

// poll gives each topic that has rows a goroutine, so that a held topic delays no other.
func (r *Relay) poll(ctx context.Context, group *errgroup.Group) error {
	var draining sync.Map // the topics that have a goroutine
	var retry retryState
	for ctx.Err() == nil {
		backlogs, err := r.db.backlogs(ctx)
		if err != nil && ctx.Err() == nil {
			r.counters.errors.Inc()
			r.opts.Log.Warn("cannot read the outbox", "error", describe(err))
			if retry.giveUp(err, r.now()) {
				return err
			}
			retry.wait(ctx)
			continue
		}
		retry.reset()
		for _, b := range backlogs {
			_, running := draining.LoadOrStore(b.Topic, true)
			if running {
				continue
			}
			group.Go(func() error {
				defer draining.Delete(b.Topic)
				return r.drain(ctx, b.Topic)
			})
		}
		wait.Sleep(ctx, r.opts.PollInterval)
	}
	return nil
}

// drain relays a topic until it has caught up. An error stops the relay.
func (r *Relay) drain(ctx context.Context, topic string) error {
	limit := maxBatchRows
	var retry retryState
	for {
		relayed, more, err := r.relayBatch(ctx, topic, limit)
		// If few rows fit into a batch, reading many for the next one would be wasted work.
		limit = min(max(2*relayed, 1), maxBatchRows)
		switch {
		case ctx.Err() != nil:
			return nil
		case errors.Is(err, errSuperseded):
			retry.wait(ctx) // leaves the topic to the other relay, instead of repeating its work
		case err != nil:
			r.reportHold(ctx, topic, err)
			if retry.giveUp(err, r.now()) {
				return err
			}
			retry.wait(ctx)
		case more:
			retry.reset()
		default:
			return nil
		}
	}
}

// relayBatch runs the protocol of DESIGN.md once. It returns how many rows have left the outbox,
// and whether it has reason to expect more.
func (r *Relay) relayBatch(ctx context.Context, topic string, limit int) (relayed int, more bool, err error) {
	if err := r.inFlight.Acquire(ctx, 1); err != nil {
		return 0, false, err
	}
	defer r.inFlight.Release(1)

	l, err := r.ledger(ctx)
	if err != nil {
		return 0, false, err
	}
	h, err := r.reconcile(ctx, l, topic)
	if err != nil {
		return 0, false, err
	}
	rows, err := r.db.oldestRows(ctx, topic, limit)
	if err != nil || len(rows) == 0 {
		return 0, false, err
	}
	if err := r.db.confirm(ctx, topic, h.Position, setOf(rows)); err != nil {
		return 0, false, err
	}
	if err := l.prune(ctx, topic, &h, r.now()); err != nil {
		return 0, false, err
	}
	addSeeds(rows)
	b, receipt, err := l.apply(ctx, topic, h, l.withinRate(ctx, topic, rows))
	if err != nil {
		return 0, false, err
	}
	r.reportBatch(topic, b)
	more = len(b.rows) < len(rows) || len(rows) == limit || totalBytes(rows) >= maxBatchBytes
	return len(b.rows), more, r.settle(ctx, topic, receipt)
}

// ledger reads the outbox's ID each time, because the schema may have been dropped and recreated.
func (r *Relay) ledger(ctx context.Context) (ledger, error) {
	id, err := r.db.identity(ctx)
	return ledger{client: r.client, keyspace: r.opts.Keyspace, outboxID: id}, err
}

// retryState is the state of a series of failed attempts.
type retryState struct {
	delay      time.Duration // doubles with each wait
	rejectedAt time.Time     // when authentication first failed
}

func (b *retryState) reset() { *b = retryState{} }

// giveUp records a failure, and reports whether further attempts are useless.
func (b *retryState) giveUp(err error, now time.Time) bool {
	if !needsNewCredentials(err) {
		_, disagree := errors.AsType[*disagreement](err)
		return disagree
	}
	if b.rejectedAt.IsZero() {
		b.rejectedAt = now
	}
	return now.Sub(b.rejectedAt) >= credentialsTimeout
}

func (b *retryState) wait(ctx context.Context) {
	b.delay = backoff.Next(b.delay, minRetryDelay, maxRetryDelay)
	wait.Sleep(ctx, b.delay)
}
