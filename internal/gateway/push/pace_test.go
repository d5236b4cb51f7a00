package push

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (r *rig) setPolicy(p timeline.Policy) {
	g := r.settings()
	g.Policy = p
	r.update(g)
}

func TestSenderFollowsTheLimitOfItsGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := startRig(t, 100, 200, func(r *rig) { r.delay = 5 * time.Second })
		r.after(time.Second, func() {})
		r.setPolicy(timeline.Policy{MaxInFlight: 40})
		r.after(time.Second, func() {
			if r.requests != 40 {
				t.Errorf("%d requests are in flight", r.requests)
			}
		})
	})
}

// The requests that have waited for a Retry-After must not start together.
func TestSenderKeepsTheRateAfterAPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := startRig(t, 100, 200, responding(func(r *rig, _ uint64) (int, string, time.Duration) {
			if time.Since(r.began) < 10*time.Second {
				return 429, "Retry-After: 20\r\n", time.Second
			}
			return 200, "", 0
		}))
		r.after(2*time.Second, func() {})
		r.setPolicy(timeline.Policy{RateEvents: 2})
		before := 0
		r.after(0, func() { before = len(r.attempts) })
		r.after(29*time.Second, func() {
			if n := len(r.attempts) - before; n < 18 || n > 22 {
				t.Errorf("in the 10 s after the pause, %d requests have started: %v", n, r.attempts)
			}
		})
	})
}
