package push

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const testSecret = "whsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="

// These are responses of a rig's target that are not HTTP.
const (
	hangUp  = -1
	garbage = -2
)

// rig runs a sender in simulated time, between a scripted subscription and a scripted target. The
// tests in package node use real ones.
type rig struct {
	*sender
	began   time.Time
	payload []byte
	arrived chan wire.Delivery

	lock      sync.Mutex
	backlog   int // events that are waiting for credit
	granted   int
	sequence  uint64
	cancelled bool
	deadline  time.Time // the ack deadline after the last extension
	missed    bool
	response  int           // the target's response; 0 refuses connections
	delay     time.Duration // how long the target takes to respond
	dialDelay time.Duration
	// respond, if set, replaces `response` and `delay`. It is called with the lock held, and also
	// returns header lines.
	respond               func(seq uint64) (status int, headers string, delay time.Duration)
	requests, maxRequests int // in flight
	deposed               bool
	paths                 []string // of the requests that have reached the target
	attempts              []time.Duration
	settled               []string
	settledAt             time.Duration
	returned              []wire.Delivery // snoozed events that are ready
	retried               bool            // the last delivery was one of those
}

func startRig(t *testing.T, backlog, status int, adjust ...func(*rig)) (r *rig, stop func()) {
	r = &rig{began: time.Now(), arrived: make(chan wire.Delivery, 100), backlog: backlog, response: status}
	r.sender = &sender{
		sub: r, settle: r.record, poster: newPoster(&Network{Allow: Loopback, Dial: r.dial}, "test"),
		budget: newBudget(admission.NewPool(32 << 20)), observe: func(observe.PushResult) {},
		held: make(map[eventKey]*job), confirm: r.confirmTenure,
	}
	for _, f := range adjust {
		f(r)
	}
	r.update(catalogue.Group{Push: catalogue.Push{URL: "http://127.0.0.1/a"}})
	running, cancel := context.WithCancel(t.Context())
	var done sync.WaitGroup
	done.Go(func() { _ = r.run(running, context.Background()) })
	stop = func() { cancel(); done.Wait() }
	t.Cleanup(func() {
		stop()
		r.poster.close()
		<-time.After(time.Hour) // lets the target's delays end
		if used := r.budget.pool.Used(); used != 0 {
			t.Errorf("%d bytes are still charged", used)
		}
	})
	return r, stop
}

// after lets time pass, and then calls f while nothing else runs.
func (r *rig) after(d time.Duration, f func()) {
	<-time.After(d)
	synctest.Wait()
	r.lock.Lock()
	defer r.lock.Unlock()
	f()
}

func (r *rig) Next(ctx context.Context) ([]wire.Delivery, error) {
	select {
	case d := <-r.arrived:
		r.lock.Lock()
		defer r.lock.Unlock()
		d.DeadlineMS, r.deadline = 10_000, time.Now().Add(10*time.Second)
		return []wire.Delivery{d}, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (r *rig) Grant(n int) {
	r.lock.Lock()
	defer r.lock.Unlock()
	for r.granted += n; r.granted > 0 && r.backlog+len(r.returned) > 0; r.granted-- {
		if r.retried = len(r.returned) > 0 && (!r.retried || r.backlog == 0); r.retried {
			r.arrived <- r.returned[0]
			r.returned = r.returned[1:]
			continue
		}
		r.sequence, r.backlog = r.sequence+1, r.backlog-1
		r.arrived <- r.delivery(base.Position{DueMS: 1, Seq: r.sequence}, 1)
	}
}

func (r *rig) delivery(at base.Position, attempt uint32) wire.Delivery {
	return wire.Delivery{
		Attempt: attempt, Event: timeline.Event{Position: at, Handle: at, Payload: r.payload},
	}
}

// redeliver makes the event of a failed delivery ready again after a delay.
func (r *rig) redeliver(f *timeline.Failure, delay time.Duration) {
	d := r.delivery(f.Position, f.Attempt+1)
	time.AfterFunc(delay, func() {
		r.lock.Lock()
		if !r.cancelled {
			r.returned = append(r.returned, d)
		}
		r.lock.Unlock()
		r.Grant(0)
	})
}

func (*rig) Refuse() {}

func (*rig) Taken(int) {}

func (r *rig) Extend(_ context.Context, claims []wire.Claim) ([]timeline.Outcome, error) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.missed = r.missed || !r.deadline.IsZero() && time.Now().After(r.deadline)
	r.deadline = time.Now().Add(time.Duration(claims[0].ExtendMS) * time.Millisecond)
	return []timeline.Outcome{timeline.Extended}, nil
}

func (r *rig) InFlight(context.Context, *wire.Delivery) (bool, error) {
	r.lock.Lock()
	defer r.lock.Unlock()
	return !r.cancelled, nil
}

func (r *rig) StartSpan(*wire.Delivery) trace.Span { return nil }

func (r *rig) Reread(_ context.Context, d *wire.Delivery) (*timeline.Event, error) {
	return &timeline.Event{Position: d.Event.Position, Handle: d.Event.Position, Payload: r.payload}, nil
}

func (r *rig) record(_ context.Context, batches []timeline.SettleBatch) ([]timeline.Outcome, error) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.missed, r.deadline = r.missed || !r.deadline.IsZero() && time.Now().After(r.deadline), time.Time{}
	result := "ack"
	if failures := batches[0].Failures; len(failures) > 0 {
		f := &failures[0]
		if f.Kind == timeline.FailureSnooze {
			r.redeliver(f, time.Duration(f.DelayMS)*time.Millisecond)
			return nil, nil
		}
		result = f.Error
	}
	r.settled, r.settledAt = append(r.settled, result), time.Since(r.began)
	return nil, nil
}

func (r *rig) confirmTenure(context.Context) error {
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.deposed {
		return errors.New("not the leader")
	}
	return nil
}

func (r *rig) dial(context.Context, netip.AddrPort) (net.Conn, error) {
	<-time.After(r.dialDelay)
	r.lock.Lock()
	defer r.lock.Unlock()
	r.attempts = append(r.attempts, time.Since(r.began))
	status, delay := r.response, r.delay
	if status == 0 {
		return nil, errors.New("connection refused")
	}
	ours, theirs := net.Pipe()
	go func() {
		defer theirs.Close()
		request, err := http.ReadRequest(bufio.NewReader(theirs))
		if err != nil {
			return
		}
		_, _ = io.Copy(io.Discard, request.Body)
		_, text, _ := strings.Cut(request.Header.Get("webhook-id"), "-")
		seq, _ := strconv.ParseUint(text, 10, 64)
		headers := ""
		r.lock.Lock()
		r.paths, r.requests = append(r.paths, request.URL.Path), r.requests+1
		if r.maxRequests = max(r.maxRequests, r.requests); r.respond != nil {
			status, headers, delay = r.respond(seq)
		}
		r.lock.Unlock()
		<-time.After(delay)
		r.lock.Lock()
		r.requests--
		r.lock.Unlock()
		switch status {
		case hangUp:
		case garbage:
			fmt.Fprint(theirs, "private\r\n\r\n")
		default:
			fmt.Fprintf(theirs, "HTTP/1.1 %d X\r\n%sConnection: close\r\n\r\n", status, headers)
		}
	}()
	return ours, nil
}

func TestSenderAcksOnlyAfterTheResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, stop := startRig(t, 100, 204, func(r *rig) { r.delay = 5 * time.Second })
		r.after(4*time.Second, func() {
			if len(r.attempts) != maxInFlight || len(r.settled) != 0 {
				t.Errorf("%d requests are in flight, and these events are settled: %q", len(r.attempts), r.settled)
			}
		})
		stop() // the requests in flight must still be acked
		if !slices.Equal(r.settled, slices.Repeat([]string{"ack"}, maxInFlight)) || len(r.attempts) != maxInFlight {
			t.Errorf("after %d requests, the results are %q", len(r.attempts), r.settled)
		}
	})
}

func TestSenderRetriesAnOutageForSixHours(t *testing.T) {
	for _, status := range []int{0, hangUp, garbage, 302, 404, 405, 408, 429, 502, 503, 504, 522, 530, 599} {
		synctest.Test(t, func(t *testing.T) {
			r, _ := startRig(t, 1, status)
			r.after(maxOutage-time.Second, func() {
				if len(r.settled) != 0 || len(r.attempts) < 9 {
					t.Fatalf("status %d: %d attempts gave the results %q", status, len(r.attempts), r.settled)
				}
				if got := fmt.Sprint(r.attempts[:9]); got != "[0s 1s 3s 7s 15s 31s 1m3s 2m3s 3m3s]" {
					t.Errorf("status %d: the attempts came at %s", status, got)
				}
			})
			if o := r.status(); o.SinceMS != r.began.UnixMilli() || o.Cause == "" ||
				strings.Contains(o.Cause, "private") {
				t.Errorf("status %d: the outage is %+v", status, o)
			}
			r.after(2*maxBackoff, func() {
				if len(r.settled) != 1 || !strings.Contains(r.settled[0], "unavailable for 6 hours") || r.missed {
					t.Errorf("status %d: the results are %q; missed a deadline: %t", status, r.settled, r.missed)
				}
			})
		})
	}
}

func TestOutageEndsWithANewTargetOrWithoutEvents(t *testing.T) {
	for _, cancelled := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			r, _ := startRig(t, 1, 503)
			r.after(time.Hour, func() { r.cancelled = cancelled })
			if cancelled {
				r.after(2*maxBackoff, func() {})
			} else {
				r.update(catalogue.Group{Push: catalogue.Push{URL: "http://127.0.0.1/b"}})
			}
			if o := r.status(); o.SinceMS != 0 {
				t.Errorf("the outage is still %+v", o)
			}
		})
	}
}

func TestSenderWithholdsARequestThatBecameOutdatedWhileConnecting(t *testing.T) {
	for name, test := range map[string]struct {
		change func(r *rig, stop func())
		want   []string
	}{
		"new URL": {
			func(r *rig, _ func()) { r.update(catalogue.Group{Push: catalogue.Push{URL: "http://127.0.0.1/b"}}) },
			[]string{"/b"},
		},
		"new leader": {func(r *rig, _ func()) { r.after(0, func() { r.deposed = true }) }, nil},
		"pause":      {func(_ *rig, stop func()) { stop() }, nil},
	} {
		synctest.Test(t, func(t *testing.T) {
			r, stop := startRig(t, 1, 200, func(r *rig) { r.dialDelay = 5 * time.Second })
			r.after(time.Second, func() {})
			test.change(r, stop)
			r.after(time.Minute, func() {
				if !slices.Equal(r.paths, test.want) {
					t.Errorf("%s: the target has received %q, want %q", name, r.paths, test.want)
				}
			})
		})
	}
}

// Each event waits in the sender while the target is throttled.
func TestSenderDropsCancelledAndSupersededDeliveries(t *testing.T) {
	for cancelled, want := range map[bool][]string{false: {"ack", "ack"}, true: nil} {
		synctest.Test(t, func(t *testing.T) {
			r, _ := startRig(t, 1, 200, responding(func(*rig, uint64) (int, string, time.Duration) {
				return 429, "Retry-After: 600\r\n", 0
			}))
			r.add(1)
			r.after(time.Second, func() { r.sequence-- })
			r.add(1) // a new leader delivers the same event again
			r.after(time.Minute, func() { r.respond, r.cancelled = nil, cancelled })
			r.after(time.Hour, func() {
				if len(r.attempts) != 1+len(want) || !slices.Equal(r.settled, want) {
					t.Errorf("cancelled=%t: %d attempts gave the results %q", cancelled, len(r.attempts), r.settled)
				}
			})
		})
	}
}

func TestSenderChargesMemoryOnlyDuringRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := startRig(t, 100, 503, func(r *rig) {
			r.payload, r.delay = []byte(strings.Repeat("x", 300<<10)), 5*time.Second
		})
		r.after(time.Second, func() {
			if used := r.budget.pool.Used(); r.sequence != 3 || used < 1800<<10 || used > 2<<20 {
				t.Errorf("the sender holds %d events, charged with %d bytes", r.sequence, used)
			}
		})
		r.after(0, func() { r.delay = 0 })
		r.after(time.Minute+time.Second/2, func() {
			if used := r.budget.pool.Used(); used != 0 || r.sequence < maxInFlight {
				t.Errorf("%d waiting events are charged with %d bytes", r.sequence, used)
			}
		})
	})
}

func TestSenderContinuesBesideALargeWaitingEvent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := startRig(t, 1, 503, func(r *rig) { r.payload = []byte(strings.Repeat("x", 2<<20)) })
		r.after(time.Second/2, func() { r.response, r.backlog = 200, 3 })
		r.Grant(0)
		r.after(0, func() {
			if len(r.settled) != 3 {
				t.Errorf("the results are %q", r.settled)
			}
		})
	})
}

func TestBudgetAdmitsSmallRequestsWhileLargeOnesWait(t *testing.T) {
	b := newBudget(admission.NewPool(8 << 20))
	first := func(weight int) bool { return b.tryAcquire(b.healthy.chargeFor(weight)) }
	if !first(4<<20) || first(1<<20) || !first(1000) || b.pool.Used() > 2<<20 {
		t.Errorf("the budget has admitted %d bytes", b.pool.Used())
	}
}

// The senders of a node share one budget, and an outage of one target can last for hours.
func TestSenderIsNotDelayedByTheRetriesOfOthers(t *testing.T) {
	tier.Slow(t)
	for _, size := range []int{maxSmallBytes - 1000, 2 << 20} {
		synctest.Test(t, func(t *testing.T) {
			shared := newBudget(admission.NewPool(16 << 20))
			for range 4 {
				_, stop := startRig(t, 100, 200, func(r *rig) {
					r.budget, r.payload, r.delay = shared, make([]byte, size), time.Minute
				})
				defer stop()
			}
			<-time.After(20 * time.Minute)
			healthy, _ := startRig(t, 100, 200, func(r *rig) {
				r.budget, r.payload, r.delay = shared, make([]byte, min(size, 2*maxSmallBytes)), time.Second/10
				r.respond = func(seq uint64) (int, string, time.Duration) {
					if seq == 1 { // a rejection is no sign of hanging
						return 400, "", r.delay
					}
					return 200, "", r.delay
				}
			})
			healthy.after(3*time.Second, func() {
				if len(healthy.settled) != 100 {
					t.Errorf("beside events of %d bytes, %d of 100 events are settled", size, len(healthy.settled))
				}
			})
		})
	}
}

func TestQuickFailuresDoNotWaitBehindHangingTargets(t *testing.T) {
	tier.Slow(t)
	synctest.Test(t, func(t *testing.T) {
		shared := newBudget(admission.NewPool(16 << 20))
		for range 4 {
			_, stop := startRig(t, 100, 200, func(r *rig) {
				r.budget, r.payload, r.delay = shared, make([]byte, maxSmallBytes-1000), time.Minute
			})
			defer stop()
		}
		<-time.After(20 * time.Minute)
		const others = 2000
		r, _ := startRig(t, maxInFlight+others, 200, func(r *rig) {
			r.budget, r.respond = shared, func(seq uint64) (int, string, time.Duration) {
				if seq <= maxInFlight {
					return 503, "", time.Second / 20
				}
				return 200, "", time.Second / 10
			}
		})
		r.after(20*time.Second, func() {
			if len(r.settled) != others {
				t.Errorf("%d of %d events are settled", len(r.settled), others)
			}
		})
	})
}
