package oracle

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/test/property"
)

// Commits change their speed, and leaders change at any time. cluster.issue checks that timestamps
// are neither early nor out of order.
func TestTakeoversWithSlowCommits(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		c := newCluster(t, 3)
		c.takeOver(0, 0, 0)
		for range rapid.IntRange(1, 6).Draw(t, "steps") {
			c.slow = millis(rapid.SampledFrom([]int64{0, 700, 1500, 3000, 6000}).Draw(t, "slow"))
			if rapid.Bool().Draw(t, "take over") {
				c.takeOver(rapid.IntRange(0, 2).Draw(t, "to"), 0, window)
			}
			c.run(millis(rapid.Int64Range(0, 10_000).Draw(t, "pass")), func() {
				for i, n := range c.nodes {
					if n.term != 0 {
						c.issue(i, 1)
					}
				}
			})
		}
	})
}

// soleVoter runs an oracle whose disk saves the proposed bounds, with one fsync at a time.
type soleVoter struct {
	*Oracle
	now   clock.Mono
	fsync time.Duration

	queued, saving base.Timestamp
	savedAt        clock.Mono
}

func newSoleVoter(bound base.Timestamp) *soleVoter {
	v := &soleVoter{Oracle: New(Options{Election: window}), now: clock.Mono(time.Second)}
	v.Lead(1, 1, []base.NodeID{1}, v.now)
	v.Ready(bound, v.now)
	return v
}

// run lets time pass, and returns for how long the oracle could not issue timestamps.
func (v *soleVoter) run(d time.Duration) (stalled time.Duration) {
	const step = 10 * time.Millisecond
	for range d / step {
		v.now = v.now.Add(step)
		e := v.Tick(v.now)
		if e.Sample {
			v.Sampled(1, startMS+time.Duration(v.now).Milliseconds(), v.now)
		}
		v.queued = max(v.queued, e.Bound)
		if v.saving != 0 && v.now >= v.savedAt {
			v.BoundApplied(v.saving, v.now)
			v.saving = 0
		}
		if v.saving == 0 {
			v.saving, v.savedAt = v.queued, v.now.Add(v.fsync)
			v.queued = 0
		}
		if _, err := v.Issue(1, v.now); err != nil {
			stalled += step
		}
	}
	return stalled
}

func TestExtensionFollowsTheSpeedOfCommits(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		v := newSoleVoter(0)
		for range 3 {
			v.fsync = millis(rapid.Int64Range(0, 2200).Draw(t, "fsync"))
			v.run(15 * time.Second)
			if stalled := v.run(15 * time.Second); stalled > 0 {
				t.Fatalf("with fsyncs of %v, the oracle has stalled for %v", v.fsync, stalled)
			}
		}
		v.fsync = 100 * time.Millisecond
		if stalled := v.run(10 * time.Second); stalled > 0 || extensionOf(v.bound) > 0 {
			t.Fatalf("on a fast disk, the oracle has stalled for %v, and its bound is %v", stalled, v.bound)
		}
	})
}

// The clocks are far behind the bound, as after Jump, so only the end of the wait lets the oracle
// continue.
func TestSuccessorWaitsForTheExtension(t *testing.T) {
	old := newSoleVoter(0)
	old.fsync = time.Minute
	old.run(5 * time.Minute)
	stalled := newSoleVoter(old.bound).run(10 * time.Second)
	if want := 5 * time.Second; stalled < want-20*time.Millisecond || stalled > want+20*time.Millisecond {
		t.Errorf("the successor has waited for %v, want %v", stalled, want)
	}
}

func TestRetireKeepsTheExtension(t *testing.T) {
	v := newSoleVoter(0)
	v.fsync = 1500 * time.Millisecond
	v.run(15 * time.Second)
	near := false
	for range 50 {
		near = v.Retire(v.now) || near
		if v.run(100*time.Millisecond) > 0 {
			t.Fatal("the retiring oracle has stalled")
		}
	}
	if !near {
		t.Error("the oracle never became ready for the transfer")
	}
}
