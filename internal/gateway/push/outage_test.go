package push

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func responding(f func(r *rig, seq uint64) (status int, headers string, delay time.Duration)) func(*rig) {
	return func(r *rig) {
		r.respond = func(seq uint64) (int, string, time.Duration) { return f(r, seq) }
	}
}

// add makes more events available to the sender.
func (r *rig) add(n int) {
	r.after(0, func() { r.backlog += n })
	r.Grant(0)
}

func (r *rig) nacks() []string {
	return slices.DeleteFunc(slices.Clone(r.settled), func(result string) bool { return result == "ack" })
}

func TestSenderNacksNothingDuringAnOutageUnderLoad(t *testing.T) {
	tier.Slow(t)
	for _, down := range []struct {
		status  int
		headers string
		delay   time.Duration
	}{
		{status: hangUp}, {status: 504}, {status: 200, delay: time.Minute},
		{status: 500, headers: "Proxy-Status: cdn; error=dns_timeout\r\n"}, {status: 403, headers: "Retry-After: 9\r\n"},
		{status: 500, headers: "Retry-After: 0\r\n"},
	} {
		synctest.Test(t, func(t *testing.T) {
			const events = 400
			r, _ := startRig(t, events, 200, responding(func(r *rig, _ uint64) (int, string, time.Duration) {
				if age := time.Since(r.began); age > 2*time.Second && age < 3*time.Minute {
					return down.status, down.headers, down.delay
				}
				return 200, "", time.Second
			}))
			r.after(50*time.Second, func() { r.attempts = nil })
			r.after(100*time.Second, func() {
				if len(r.attempts) > 100*maxInFlight/2 {
					t.Errorf("%+v: the sender has sent %d requests in 100 s of the outage", down, len(r.attempts))
				}
			})
			r.after(5*time.Minute, func() {
				if len(r.settled) != events || len(r.nacks()) > 0 || r.missed {
					t.Errorf("%+v: %d events are settled, with the nacks %q", down, len(r.settled), r.nacks())
				}
			})
		})
	}
}

func TestSenderNacksNothingDuringAPartialOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(1, 2))
		r, _ := startRig(t, 1000, 200, responding(func(*rig, uint64) (int, string, time.Duration) {
			if random.IntN(10) < 7 {
				return 504, "", time.Second / 10
			}
			return 200, "", time.Second / 10
		}))
		r.after(5*time.Minute, func() {
			if len(r.settled) < 500 || len(r.nacks()) > 0 {
				t.Errorf("%d events are settled, with the nacks %q", len(r.settled), r.nacks())
			}
		})
	})
}

func TestSenderContinuesWhileAShareOfTheEventsFails(t *testing.T) {
	for _, oneIn := range []uint64{25, 3} {
		synctest.Test(t, func(t *testing.T) {
			const failing = 300
			r, _ := startRig(t, failing*int(oneIn), 200,
				responding(func(_ *rig, seq uint64) (int, string, time.Duration) {
					if seq%oneIn == 0 {
						return 404, "", time.Second / 100
					}
					return 200, "", time.Second / 100
				}))
			r.after(20*time.Second, func() {
				if want := failing * int(oneIn-1); len(r.settled) != want || len(r.nacks()) > 0 {
					t.Errorf("if one event in %d fails, %d of the other %d are settled, with the nacks %q",
						oneIn, len(r.settled), want, r.nacks())
				}
			})
		})
	}
}

func TestSenderKeepsUpBesideReturningEvents(t *testing.T) {
	tier.Slow(t)
	synctest.Test(t, func(t *testing.T) {
		const seconds, rate = 360, 25
		r, _ := startRig(t, 0, 200,
			responding(func(_ *rig, seq uint64) (int, string, time.Duration) {
				if seq%rate == 0 {
					return 404, "", time.Second / 100
				}
				return 200, "", time.Second / 100
			}))
		for second := range seconds {
			r.add(rate)
			r.after(time.Second, func() {
				if r.backlog > rate {
					t.Fatalf("after %d s, %d events are waiting", second, r.backlog)
				}
			})
		}
	})
}

func TestSenderContinuesBesideEventsThatAlwaysFail(t *testing.T) {
	for _, test := range []struct {
		failing uint64
		status  int
		headers string
		within  time.Duration
	}{
		{maxInFlight, 503, "", 5 * time.Second}, {500, 503, "", 3 * time.Minute},
		{maxInFlight, 503, "Retry-After: 3600\r\n", 6 * time.Second}, {1, 429, "Retry-After: 30\r\n", 35 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			const others = 200
			r, _ := startRig(t, int(test.failing)+others, 200,
				responding(func(_ *rig, seq uint64) (int, string, time.Duration) {
					if seq <= test.failing {
						return test.status, test.headers, time.Second / 20
					}
					return 200, "", time.Second / 10
				}))
			r.after(test.within, func() {
				if len(r.settled) != others || len(r.nacks()) > 0 || r.maxRequests > maxInFlight {
					t.Errorf("%+v: %d events are settled with up to %d requests in flight, and the nacks are %q",
						test, len(r.settled), r.maxRequests, r.nacks())
				}
			})
		})
	}
}

func TestSenderWaitsAsLongAsTheTargetAsks(t *testing.T) {
	date := func(d time.Duration) string { return time.Unix(1e9, 0).Add(d).UTC().Format(http.TimeFormat) }
	for header, want := range map[string]time.Duration{
		"20": 20 * time.Second, "7200": maxRetryAfter, "99999999999999999999999": maxRetryAfter,
		date(time.Minute) + "\r\nDate: " + date(0): time.Minute, date(0): maxRetryAfter,
		date(0) + "\r\nDate: " + date(time.Hour): minBackoff, "0": minBackoff, "-5": minBackoff, "soon": minBackoff,
	} {
		for status, events := range map[int]int{429: 100, 503: maxInFlight} { // only 429 delays other events
			synctest.Test(t, func(t *testing.T) {
				r, _ := startRig(t, events, 200, responding(func(*rig, uint64) (int, string, time.Duration) {
					return status, "Retry-After: " + header + "\r\n", time.Second / 2
				}))
				r.after(want+time.Second, func() {
					if len(r.attempts) <= maxInFlight || r.attempts[maxInFlight] != want+time.Second/2 || r.missed {
						t.Errorf("%d with %q: the attempts came at %v", status, header, r.attempts)
					}
				})
			})
		}
	}
}

func TestSenderThrottlesNewEventsUntilTheTargetChanges(t *testing.T) {
	for status, want := range map[int]int{429: 1, 503: 2} {
		synctest.Test(t, func(t *testing.T) {
			r, _ := startRig(t, 1, 200, responding(func(*rig, uint64) (int, string, time.Duration) {
				return status, "Retry-After: 600\r\n", 0
			}))
			r.add(1)
			r.after(time.Minute, func() {
				if r.respond = nil; len(r.attempts) != want {
					t.Errorf("status %d: the attempts came at %v", status, r.attempts)
				}
			})
			r.update(catalogue.Group{Push: catalogue.Push{URL: "http://127.0.0.1/b"}})
			r.after(0, func() { // only an event that has had no request is still in the sender
				if len(r.settled) != 2-want {
					t.Errorf("status %d: the results are %q", status, r.settled)
				}
			})
		})
	}
}

// The target closes each connection when its second request arrives.
func TestPosterRepeatsARequestThatMetAStaleConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dial := func(context.Context, netip.AddrPort) (net.Conn, error) {
			ours, theirs := net.Pipe()
			go func() {
				defer theirs.Close()
				in := bufio.NewReader(theirs)
				for first := true; ; first = false {
					request, err := http.ReadRequest(in)
					if err != nil {
						return
					}
					if body, _ := io.ReadAll(request.Body); !first || string(body) != "event" {
						return
					}
					fmt.Fprint(theirs, "HTTP/1.1 204 X\r\n\r\n")
				}
			}()
			return ours, nil
		}
		p := newPoster(&Network{Allow: Loopback, Dial: dial}, "test")
		defer p.close()
		for i := range 4 {
			v := p.post(t.Context(), catalogue.Push{URL: "http://127.0.0.1/"}, "id", []byte("event"), always)
			if synctest.Wait(); v.result != observe.PushAcked {
				t.Errorf("request %d: %+v", i, v)
			}
		}
	})
}
