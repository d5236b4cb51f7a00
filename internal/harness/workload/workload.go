// Package workload generates load against Almanac's or etcd's API, and measures throughput and
// latency. By default it runs a closed loop, in which each client waits for a response before it
// sends its next request. If Load.Rate is set, it runs an open loop, which sends requests on a
// fixed schedule. Benchmarks of different systems share this code, so that their results are
// comparable. Callers parse flags and start the servers.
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
	"github.com/almanacdb/almanac/internal/network/wait"
)

// Request is a function that sends one request with n operations. It returns the number of
// operations that the server completed. If it returns n and an error, all operations have failed.
type Request func(ctx context.Context, random *rand.Rand, n int) (ops int, err error)

// Load specifies the requests to send. A run ends after Count operations or after Duration,
// whichever comes first.
type Load struct {
	Clients, Batch int           // concurrent clients, and operations per request
	Count          int64         // total operations; 0 means no limit
	Duration       time.Duration // 0 means no limit
	// Warmup is how long the benchmark runs before measurement begins. Measurement then lasts for
	// Duration. If Warmup is set, only responses that arrive during measurement count, so the
	// results exclude ramp-up and ramp-down.
	Warmup            time.Duration
	OnMeasureBoundary func() // optional; Run calls it when the measured period starts and ends
	// Rate is the target number of operations per second across all clients. If Rate is set,
	// requests are sent on a fixed schedule, without waiting for responses. The field Clients then
	// limits the number of requests in flight. Latency is measured from the scheduled time, which
	// avoids coordinated omission. A Rate of 0 selects a closed loop.
	Rate    float64
	Seed    uint64 // seeds all random choices
	Request func(client int) Request
}

// Tally holds the results of a benchmark run.
type Tally struct {
	Ops         int64 // completed operations
	Rejected    int64 // operations that the server rejected because it was busy
	Errors      int64 // operations that failed for any other reason
	Elapsed     time.Duration
	OpsByClient []int64                 // completed operations per client
	Latencies   *hdrhistogram.Histogram // request latencies, in microseconds
	FirstError  error                   // first error of any client, excluding busy rejections
}

// PerSecond returns the throughput in operations per second.
func (t Tally) PerSecond() float64 {
	if t.Elapsed <= 0 {
		return 0
	}
	return float64(t.Ops) / t.Elapsed.Seconds()
}

// Quantile returns the request latency at the given percentile.
func (t Tally) Quantile(percent float64) time.Duration {
	return time.Duration(t.Latencies.ValueAtQuantile(percent)) * time.Microsecond
}

func newHistogram() *hdrhistogram.Histogram {
	return hdrhistogram.New(1, int64(10*time.Minute/time.Microsecond), 3)
}

func observe(h *hdrhistogram.Histogram, d time.Duration) {
	us := min(max(d.Microseconds(), 1), h.HighestTrackableValue())
	_ = h.RecordValue(us) // cannot fail, because us was clamped to the histogram's range
}

// Run generates the load and measures it. It prints progress to w once a second.
func (l Load) Run(ctx context.Context, w io.Writer) (Tally, error) {
	r := &run{
		Load: l, start: time.Now(), total: Tally{OpsByClient: make([]int64, l.Clients), Latencies: newHistogram()},
	}
	var wg sync.WaitGroup
	for i := range l.Clients {
		wg.Go(func() { r.client(ctx, i) })
	}
	if l.OnMeasureBoundary != nil {
		wg.Go(func() {
			wait.Sleep(ctx, l.Warmup)
			l.OnMeasureBoundary()
			wait.Sleep(ctx, l.Duration)
			l.OnMeasureBoundary()
		})
	}
	stopProgress := progress(w, func(since time.Duration) string {
		return fmt.Sprintf("%.0fs  %d operations, %d rejected, %d errors",
			since.Seconds(), r.ops.Load(), r.rejected.Load(), r.failed.Load())
	})
	wg.Wait()
	stopProgress()
	total := r.total
	total.Ops, total.Rejected, total.Errors, total.Elapsed = r.ops.Load(), r.rejected.Load(), r.failed.Load(),
		time.Since(r.start)
	if l.hasWarmup() {
		total.Elapsed = l.Duration
	}
	if total.FirstError != nil {
		fmt.Fprintf(w, "first error: %v\n", total.FirstError)
	}
	if n := r.unsent(); n > 0 && ctx.Err() == nil {
		fmt.Fprintf(w, "%d operations were due but never sent, because all clients were waiting for responses\n", n)
	}
	return total, ctx.Err()
}

// unsent returns how many operations of an open loop were still waiting for a client when the run
// ended. They appear in no latency, so the results understate the overload. A few requests are
// always due just before the end, so unsent returns 0 for less than 1 % of the schedule.
func (r *run) unsent() int64 {
	planned := int64(r.Rate * (r.Warmup + r.Duration).Seconds())
	if r.Count > 0 {
		planned = min(planned, r.Count)
	}
	if n := planned - r.scheduled.Load()*int64(r.Batch); r.Duration > 0 && n > planned/100 {
		return n
	}
	return 0
}

// run is the state of a benchmark run. All benchmark clients share it.
type run struct {
	Load
	start                 time.Time
	ops, rejected, failed atomic.Int64 // operations, by outcome
	claimed               atomic.Int64 // how many of the Load.Count operations have been assigned to clients
	scheduled             atomic.Int64 // number of requests that have been assigned a send time

	mu    sync.Mutex
	total Tally // combined results; each client adds its own when it exits
}

// client runs benchmark client number i. It sends one request after another until the run ends.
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
		if err != nil && did == n {
			did = 0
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
			wait.Sleep(ctx, 10*time.Millisecond)
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.total.OpsByClient[i] = own
	r.total.Latencies.Merge(latencies)
	r.total.FirstError = cmp.Or(r.total.FirstError, first)
}

func (r *run) over(ctx context.Context) bool {
	return ctx.Err() != nil || r.Duration > 0 && time.Since(r.start) >= r.Warmup+r.Duration
}

// take reserves operations for the next request, out of the total of Load.Count. It returns how
// many it reserved. The result is 0 or negative if none remain.
func (r *run) take() int {
	if r.Count == 0 {
		return r.Batch
	}
	left := r.Count - (r.claimed.Add(int64(r.Batch)) - int64(r.Batch))
	return int(min(left, int64(r.Batch)))
}

func (l Load) hasWarmup() bool { return l.Warmup > 0 && l.Duration > 0 }

// inMeasuredPeriod reports whether a response counts toward the results. The argument `after` is
// the response's arrival time, relative to the start of the run.
func (l Load) inMeasuredPeriod(after time.Duration) bool {
	return !l.hasWarmup() || after >= l.Warmup && after < l.Warmup+l.Duration
}

// schedule waits until request number `nth` is due, and returns the due time. If Load.Rate is not
// set, every request is due immediately. The second result is false if the run ends before the
// request is due.
func (l Load) schedule(ctx context.Context, start time.Time, nth int64) (time.Time, bool) {
	if l.Rate <= 0 {
		return time.Now(), true
	}
	after := time.Duration(float64(nth) * float64(l.Batch) / l.Rate * float64(time.Second))
	if l.Duration > 0 && after >= l.Warmup+l.Duration {
		return start, false
	}
	due := start.Add(after)
	wait.Sleep(ctx, time.Until(due))
	return due, ctx.Err() == nil
}

// isBusyRejection reports whether err is a backpressure error from Almanac or etcd.
func isBusyRejection(err error) bool {
	return client.ReasonOf(err) == client.ReasonBusy || errors.Is(err, rpctypes.ErrTooManyRequests)
}

// progress prints one line per second to w, until the caller calls the returned function. The
// callback `line` supplies the text.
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

// Filler supplies random values. They are incompressible, both individually and in sequence.
type Filler struct {
	size int
	pool []byte // the values, concatenated
}

// fillerPool is the approximate number of bytes that a Filler returns before its values repeat.
const fillerPool = 1 << 20

// NewFiller returns a Filler whose values are each `size` bytes long.
func NewFiller(seed uint64, size int) Filler {
	random := rand.New(rand.NewPCG(seed, ^seed))
	f := Filler{size, make([]byte, size*max(1, fillerPool/max(size, 1)))}
	for i := range f.pool {
		f.pool[i] = byte(random.Uint32())
	}
	return f
}

// Value returns value number n, where n must not be negative. The caller must not modify the
// result.
func (f Filler) Value(n int64) []byte {
	if f.size == 0 {
		return nil
	}
	at := int(n%int64(len(f.pool)/f.size)) * f.size
	return f.pool[at : at+f.size : at+f.size]
}
