// Package workload makes load and measures it. Each client sends a request, waits for its
// answer and sends the next, to Almanac's API or to etcd's. Benchmarks of different systems
// use the same code, so that their results compare. The package knows neither flags nor where
// the servers come from.
package workload

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/almanacdb/almanac/client"
)

// Request sends one request of n operations and returns how many of them the server did.
type Request func(ctx context.Context, random *rand.Rand, n int) (ops int, err error)

// Load says which requests to send, and for how long: until Count operations or the Duration.
type Load struct {
	Clients, Batch int           // Batch is the operations in one request
	Count          int64         // operations; 0 means no limit
	Duration       time.Duration // 0 means no limit
	// Warmup is how long the load runs before the Duration begins. With a Warmup, only requests
	// that are answered within the Duration count, so the beginning and the end of the load don't.
	Warmup time.Duration
	Edge   func() // if set, Run calls it when the Duration begins and when it ends
	// Rate is the number of operations a second, of all clients together. Clients then send on
	// schedule and don't wait for answers, as long as fewer than Clients requests are outstanding.
	// 0 means no schedule.
	Rate    float64
	Seed    uint64 // of all random choices
	Request func(client int) Request
}

// Tally is the result of a load.
type Tally struct {
	Ops        int64 // operations done
	Refused    int64 // operations that a busy server refused and did not do
	Errors     int64 // operations that failed otherwise
	Elapsed    time.Duration
	Each       []int64                 // operations done, by client
	Latencies  *hdrhistogram.Histogram // of requests, in microseconds
	FirstError error                   // of any client; refusals are left out
}

// PerSecond returns operations a second.
func (t Tally) PerSecond() float64 {
	if t.Elapsed <= 0 {
		return 0
	}
	return float64(t.Ops) / t.Elapsed.Seconds()
}

// Quantile returns the latency that the given percentage of requests did not exceed.
func (t Tally) Quantile(percent float64) time.Duration {
	return time.Duration(t.Latencies.ValueAtQuantile(percent)) * time.Microsecond
}

func newHistogram() *hdrhistogram.Histogram {
	return hdrhistogram.New(1, int64(10*time.Minute/time.Microsecond), 3)
}

func observe(h *hdrhistogram.Histogram, d time.Duration) {
	us := min(max(d.Microseconds(), 1), h.HighestTrackableValue())
	_ = h.RecordValue(us) // it is in range
}

// Run makes the load and measures it. It prints progress to w once a second.
func (l Load) Run(ctx context.Context, w io.Writer) (Tally, error) {
	r := &run{Load: l, start: time.Now(), total: Tally{Each: make([]int64, l.Clients), Latencies: newHistogram()}}
	var wg sync.WaitGroup
	for i := range l.Clients {
		wg.Go(func() { r.client(ctx, i) })
	}
	if l.Edge != nil {
		wg.Go(func() {
			pause(ctx, l.Warmup)
			l.Edge()
			pause(ctx, l.Duration)
			l.Edge()
		})
	}
	stopProgress := progress(w, func(since time.Duration) string {
		return fmt.Sprintf("%.0fs  %d operations, %d refused, %d errors",
			since.Seconds(), r.ops.Load(), r.rejected.Load(), r.failed.Load())
	})
	wg.Wait()
	stopProgress()
	total := r.total
	total.Ops, total.Refused, total.Errors, total.Elapsed = r.ops.Load(), r.rejected.Load(), r.failed.Load(),
		time.Since(r.start)
	if l.hasWarmup() {
		total.Elapsed = l.Duration
	}
	if total.FirstError != nil {
		fmt.Fprintf(w, "first error: %v\n", total.FirstError)
	}
	return total, ctx.Err()
}

// run is a load that is being made. All clients share it.
type run struct {
	Load
	start                 time.Time
	ops, rejected, failed atomic.Int64 // operations, by result
	claimed               atomic.Int64 // operations that clients have taken on
	scheduled             atomic.Int64 // requests that clients have scheduled

	mu    sync.Mutex
	total Tally // latencies and first error; each client adds its own when it ends
}

// client sends one request after another until the load ends.
func (r *run) client(ctx context.Context, i int) {
	random := rand.New(rand.NewPCG(r.Seed, uint64(i)))
	send, latencies := r.Request(i), newHistogram()
	var first error
	own := int64(0)
	for !r.over(ctx) {
		due, ok := r.schedule(ctx, r.start, r.scheduled.Add(1)-1)
		if !ok {
			break
		}
		n := r.take()
		if n <= 0 {
			break
		}
		did, err := send(ctx, random, n)
		if err != nil && ctx.Err() != nil {
			break
		}
		if now := time.Now(); r.inMeasuredPeriod(now.Sub(r.start)) {
			r.ops.Add(int64(did))
			own += int64(did)
			switch {
			case err == nil:
				observe(latencies, now.Sub(due))
			case isBusyRejection(err):
				r.rejected.Add(int64(n - did))
			default:
				r.failed.Add(int64(n - did))
				first = cmp.Or(first, err)
			}
		}
		if err != nil {
			pause(ctx, 10*time.Millisecond)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.total.Each[i] = own
	r.total.Latencies.Merge(latencies)
	r.total.FirstError = cmp.Or(r.total.FirstError, first)
}

func (r *run) over(ctx context.Context) bool {
	return ctx.Err() != nil || r.Duration > 0 && time.Since(r.start) >= r.Warmup+r.Duration
}

// take returns the number of operations in the next request; 0 or less once Count is reached.
func (r *run) take() int {
	if r.Count == 0 {
		return r.Batch
	}
	left := r.Count - (r.claimed.Add(int64(r.Batch)) - int64(r.Batch))
	return int(min(left, int64(r.Batch)))
}

func (l Load) hasWarmup() bool { return l.Warmup > 0 && l.Duration > 0 }

// inMeasuredPeriod says whether an answer at this time after the start counts.
func (l Load) inMeasuredPeriod(after time.Duration) bool {
	return !l.hasWarmup() || after >= l.Warmup && after < l.Warmup+l.Duration
}

// schedule waits until the nth request is due and returns its due time. Without a rate the
// request is due now. It returns false if the load ends before.
func (l Load) schedule(ctx context.Context, start time.Time, nth int64) (time.Time, bool) {
	if l.Rate <= 0 {
		return time.Now(), true
	}
	after := time.Duration(float64(nth) * float64(l.Batch) / l.Rate * float64(time.Second))
	if l.Duration > 0 && after >= l.Warmup+l.Duration {
		return start, false
	}
	due := start.Add(after)
	pause(ctx, time.Until(due))
	return due, ctx.Err() == nil
}

// isBusyRejection says whether a server refused a request because it is busy.
func isBusyRejection(err error) bool {
	return client.ReasonOf(err) == client.ReasonBusy || errors.Is(err, rpctypes.ErrTooManyRequests)
}

func pause(ctx context.Context, d time.Duration) {
	if d <= 0 {
		return
	}
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
	case <-ctx.Done():
	}
}

// progress prints a line a second until the caller calls stop.
func progress(w io.Writer, line func(since time.Duration) string) (stop func()) {
	start, end, ended := time.Now(), make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		tick := time.NewTicker(time.Second)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				fmt.Fprintln(w, line(time.Since(start)))
			case <-end:
				return
			}
		}
	}()
	return func() {
		close(end)
		<-ended
	}
}

// Filler returns values that cannot be compressed, alone or together.
type Filler struct {
	size int
	pool []byte // several values
}

// fillerPool is about how many bytes a Filler returns before it repeats its values.
const fillerPool = 1 << 20

// NewFiller returns a Filler for values of size bytes.
func NewFiller(seed uint64, size int) Filler {
	random := rand.New(rand.NewPCG(seed, ^seed))
	f := Filler{size, make([]byte, size*max(1, fillerPool/max(size, 1)))}
	for i := range f.pool {
		f.pool[i] = byte(random.Uint32())
	}
	return f
}

// Value returns the nth value. Don't change it. n must not be negative.
func (f Filler) Value(n int64) []byte {
	if f.size == 0 {
		return nil
	}
	at := int(n%int64(len(f.pool)/f.size)) * f.size
	return f.pool[at : at+f.size : at+f.size]
}
