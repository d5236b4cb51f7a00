package window

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// fastCalls makes calls to a healthy range at an interval, and returns their median delay.
func (l *load) fastCalls(interval, duration time.Duration) time.Duration {
	healthy := &cluster{service: 100 * time.Microsecond}
	delays := make([]time.Duration, duration/interval)
	var calls sync.WaitGroup
	for i := range delays {
		calls.Go(func() {
			began := time.Now()
			l.call(30*time.Second, healthy.serve)
			delays[i] = time.Since(began)
		})
		<-time.After(interval)
	}
	calls.Wait()
	slices.Sort(delays)
	return delays[len(delays)/2]
}

func TestWindowLetsFastCallsPassSlowOnes(t *testing.T) {
	for name, c := range map[string]struct {
		callers          int
		service, latency time.Duration
	}{
		"rate limit":    {callers: 100, service: 50 * time.Millisecond},
		"lock":          {callers: 200, service: 10 * time.Millisecond},
		"distant range": {callers: 300, latency: 600 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			runLoad(t, func(l *load) {
				slow := &cluster{service: c.service}
				slow.latency.Store(int64(c.latency))
				l.closedLoop(c.callers, slow.serve)
				l.rate(10 * time.Second) // The slow calls alone look like an overload.
				l.fastCalls(100*time.Millisecond, 15*time.Second)
				if delay := l.fastCalls(100*time.Millisecond, 10*time.Second); delay > 10*time.Millisecond {
					l.Errorf("a fast call takes %s", delay)
				}
			})
		})
	}
}

func TestWindowLimitsAnOverloadedRangeBesideHealthyOne(t *testing.T) {
	for name, arrival := range map[string]time.Duration{"at once": 0, "gradually": 100 * time.Millisecond} {
		t.Run(name, func(t *testing.T) {
			runLoad(t, func(l *load) {
				overloaded := &cluster{service: 40 * time.Millisecond}
				l.running.Go(func() {
					for range 1500 { // That is twice what it can serve within the timeout.
						l.closedLoop(1, overloaded.serve)
						<-time.After(arrival)
					}
				})
				l.fastCalls(20*time.Millisecond, 3*time.Minute)
				if l.unknown.Load() > 0 || overloaded.backlog() > 5*time.Second {
					l.Errorf("%d calls have timed out, and %s of work is queued", l.unknown.Load(), overloaded.backlog())
				}
			})
		})
	}
}

func TestWindowShrinksIfAnOvertakenCallIsReportedAsQueued(t *testing.T) {
	runLoad(t, func(l *load) {
		l.running.Go(func() { l.fastCalls(100*time.Millisecond, time.Second) })
		l.call(30*time.Second, func(context.Context) *rpcerr.Error {
			<-time.After(20 * time.Second)
			return &rpcerr.Error{Reason: rpcerr.ReasonUnknownOutcome, RetryAfter: time.Second}
		})
		if l.window.limit != minLimit {
			l.Errorf("the limit is %d", l.window.limit)
		}
	})
}

func TestWindowLetsRareCallsOfAnotherKindPass(t *testing.T) {
	runLoad(t, func(l *load) {
		limited, healthy := &cluster{service: 50 * time.Millisecond}, &cluster{service: time.Millisecond}
		l.closedLoop(400, limited.serve)
		for range 3 {
			l.rate(25 * time.Second)
			began := time.Now()
			var burst sync.WaitGroup
			for range 5 {
				burst.Go(func() { l.callOf("put", 30*time.Second, healthy.serve) })
			}
			burst.Wait()
			if took := time.Since(began); took > 5*time.Millisecond {
				l.Errorf("five fast calls take %s", took)
			}
		}
	})
}

func TestWindowLimitsAnOverloadOfManyKinds(t *testing.T) {
	runLoad(t, func(l *load) {
		c := &cluster{service: 10 * time.Millisecond}
		for i := range 1000 {
			l.running.Go(func() {
				for l.Context().Err() == nil {
					l.callOf(fmt.Sprint(i), 30*time.Second, c.serve)
				}
			})
		}
		if rate := l.rate(time.Minute); rate < 98 || c.backlog() > time.Second {
			l.Errorf("%.0f calls per second, and %s of work is queued", rate, c.backlog())
		}
	})
}
