package window

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

const requestBytes = 10_000

// cluster serves calls in order, and keeps working on those whose callers have gone.
type cluster struct {
	service time.Duration // for each call; it limits the rate
	latency atomic.Int64  // a time.Duration that each call takes in addition

	mu     sync.Mutex
	freeAt time.Time
}

func (c *cluster) serve(ctx context.Context) *rpcerr.Error {
	c.mu.Lock()
	c.freeAt = time.Now().Add(max(time.Until(c.freeAt), 0) + c.service)
	delay := time.Until(c.freeAt) + time.Duration(c.latency.Load())
	c.mu.Unlock()
	select {
	case <-time.After(delay):
		return nil
	case <-ctx.Done():
		return rpcerr.FromContext(ctx.Err())
	}
}

func (c *cluster) backlog() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Until(c.freeAt)
}

// load makes calls through a window until the test ends.
type load struct {
	*testing.T
	window             *Window
	running            sync.WaitGroup
	succeeded, unknown atomic.Int64
}

func runLoad(t *testing.T, f func(*load)) {
	synctest.Test(t, func(t *testing.T) {
		l := &load{T: t, window: New()}
		t.Cleanup(l.running.Wait)
		f(l)
	})
}

func sameKind() string { return "" }

func (l *load) call(timeout time.Duration, serve func(context.Context) *rpcerr.Error) *rpcerr.Error {
	return l.callOf("", timeout, serve)
}

func (l *load) callOf(kind string, timeout time.Duration, serve func(context.Context) *rpcerr.Error) *rpcerr.Error {
	ctx, cancel := context.WithTimeout(l.Context(), timeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	place, e := l.window.Enter(ctx, deadline, requestBytes, func() string { return kind })
	if e != nil {
		return e
	}
	e = serve(ctx)
	place.Leave(e)
	if e == nil {
		l.succeeded.Add(1)
	} else {
		l.unknown.Add(1)
	}
	return e
}

func (l *load) closedLoop(callers int, serve func(context.Context) *rpcerr.Error) {
	for range callers {
		l.running.Go(func() {
			for l.Context().Err() == nil {
				l.call(30*time.Second, serve)
			}
		})
	}
}

// rate lets time pass, and returns the successes per second.
func (l *load) rate(d time.Duration) float64 {
	before := l.succeeded.Load()
	<-time.After(d)
	return float64(l.succeeded.Load()-before) / d.Seconds()
}

func unavailable(ctx context.Context) *rpcerr.Error {
	select {
	case <-time.After(10 * time.Second):
	case <-ctx.Done():
	}
	return &rpcerr.Error{Reason: rpcerr.ReasonUnavailable}
}

func TestWindowKeepsTheQueueShortForLong(t *testing.T) {
	runLoad(t, func(l *load) {
		c := &cluster{service: 10 * time.Millisecond}
		l.closedLoop(1000, c.serve)
		l.rate(5 * time.Second)
		for range 30 {
			if rate := l.rate(10 * time.Second); rate < 98 || c.backlog() > time.Second {
				l.Fatalf("%.0f calls per second, and %s of work is queued", rate, c.backlog())
			}
		}
	})
}

// Connections share a full link unevenly, so the first calls of a burst can end last. They then
// have few calls ahead of them and beside them, but their delay is that of the queue.
func TestWindowDoesNotTakeStragglersForSlowCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := New()
		fill := func() (places []Place) {
			for {
				place, e := w.Enter(t.Context(), time.Now().Add(time.Millisecond), requestBytes, sameKind)
				if e != nil {
					return places
				}
				place.deadline = time.Time{}
				places = append(places, place)
			}
		}
		burst := fill()
		<-time.After(time.Second)
		for _, place := range slices.Concat(burst[25:], burst[:25]) {
			place.Leave(nil)
		}
		if next := fill(); len(next) > len(burst)/4 {
			t.Errorf("after %d calls have seen a queue, the window admits %d", len(burst), len(next))
		}
	})
}

func TestWindowSendsOnlyCallsThatHaveTimeLeft(t *testing.T) {
	runLoad(t, func(l *load) {
		c := &cluster{service: 10 * time.Millisecond}
		l.running.Go(func() {
			for tick := time.Tick(c.service / 10); l.Context().Err() == nil; <-tick {
				l.running.Go(func() { l.call(5*time.Second, c.serve) })
			}
		})
		if rate := l.rate(20 * time.Second); rate < 98 || l.unknown.Load() > 0 {
			l.Errorf("%.0f calls per second, and %d have timed out after they were sent", rate, l.unknown.Load())
		}
	})
}

func TestWindowDoesNotThrottleSlowCluster(t *testing.T) {
	const callers = 1000
	for name, latency := range map[string]time.Duration{"distant": 600 * time.Millisecond, "slow disks": 3 * time.Second} {
		for when, before := range map[string]time.Duration{"always": latency, "suddenly": 5 * time.Millisecond} {
			t.Run(name+" "+when, func(t *testing.T) {
				runLoad(t, func(l *load) {
					c := &cluster{}
					c.latency.Store(int64(before))
					l.closedLoop(callers, c.serve)
					l.rate(100 * time.Millisecond)
					c.latency.Store(int64(latency))
					// The order of simultaneous completions decides how many round trips the window
					// needs, and the manual promises a dozen. The half keeps the calls, which end in
					// waves, away from the edges of the measurement.
					l.rate(12*latency + latency/2)
					if rate, want := l.rate(10*latency), callers/latency.Seconds(); rate < 0.99*want {
						l.Errorf("%.0f calls per second instead of %.0f", rate, want)
					}
				})
			})
		}
	}
}

func TestWindowLetsCallsPassAnUnavailableRange(t *testing.T) {
	for name, overloaded := range map[string]bool{"at rest": false, "after an overload": true} {
		t.Run(name, func(t *testing.T) {
			runLoad(t, func(l *load) {
				c := &cluster{service: 10 * time.Millisecond}
				if overloaded {
					var burst sync.WaitGroup
					for range 1000 {
						burst.Go(func() { l.call(time.Minute, c.serve) })
					}
					burst.Wait()
				}
				l.closedLoop(500, unavailable)
				synctest.Wait()
				for _, limit := range []time.Duration{10 * time.Second, time.Second, time.Second} {
					if e := l.call(limit, c.serve); e != nil {
						l.Fatal(e)
					}
					<-time.After(7 * time.Second)
				}
			})
		})
	}
}

// The calls that time out make room for a few others, so the window never stalls completely.
func TestWindowLetsCallsPassAStreamOfUnavailableOnes(t *testing.T) {
	runLoad(t, func(l *load) {
		c := &cluster{service: time.Millisecond}
		l.running.Go(func() {
			for n, tick := 0, time.Tick(10*time.Millisecond); l.Context().Err() == nil; n++ {
				<-tick
				l.running.Go(func() { l.call(30*time.Second, unavailable) })
				if n%10 == 0 {
					l.running.Go(func() { l.call(5*time.Second, c.serve) })
				}
			}
		})
		for range 20 {
			l.call(30*time.Second, func(context.Context) *rpcerr.Error { // It lowers the limit.
				<-time.After(time.Second)
				return nil
			})
			if e := l.call(5*time.Second, c.serve); e != nil {
				l.Fatal(e)
			}
		}
		if rate := l.rate(20 * time.Second); rate < 9.9 {
			l.Errorf("%.1f of 10 calls per second have succeeded", rate)
		}
	})
}

func TestWindowShrinksIfTheClusterReportsAQueue(t *testing.T) {
	runLoad(t, func(l *load) {
		var sent atomic.Int64
		l.closedLoop(90, func(context.Context) *rpcerr.Error {
			sent.Add(1)
			<-time.After(20 * time.Second)
			return &rpcerr.Error{Reason: rpcerr.ReasonUnknownOutcome, RetryAfter: time.Second}
		})
		<-time.After(21 * time.Second)
		if n := sent.Load() - 90; n > 5 {
			l.Errorf("%d more calls were sent", n)
		}
	})
}

func TestWindowReportsThatCallWasNotSent(t *testing.T) {
	runLoad(t, func(l *load) {
		place, _ := l.window.Enter(l.Context(), time.Time{}, 2*maxLimit, sameKind)
		passed, _ := l.window.Enter(l.Context(), time.Time{}, 1, sameKind)
		began := time.Now()
		e := l.call(10*time.Second, unavailable)
		explained := strings.Contains(e.Message, "not sent") && strings.Contains(e.Remedy, "fewer calls")
		if !rpcerr.IsNotSent(e) || !errors.Is(e, context.DeadlineExceeded) || !explained {
			l.Errorf("got %v", e)
		}
		if took := time.Since(began); took < 5*time.Second || took > 10*time.Second {
			l.Errorf("the call gave up after %s", took)
		}
		ctx, cancel := context.WithCancel(l.Context())
		cancel()
		_, e = l.window.Enter(ctx, time.Time{}, 1, sameKind)
		if !rpcerr.IsNotSent(e) || e.Reason != rpcerr.ReasonCancelled {
			l.Errorf("got %v", e)
		}
		place.Leave(nil)
		passed.Leave(nil)
		if l.window.inFlight != 0 || l.window.waiting.Len() != 0 || len(l.window.kinds) != 0 {
			l.Errorf("%d bytes are in flight, and %d calls wait", l.window.inFlight, l.window.waiting.Len())
		}
	})
}
