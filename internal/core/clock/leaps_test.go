package clock

import (
	"testing"
	"time"
)

func TestLeapsDetectsWallClockJumps(t *testing.T) {
	var l Leaps
	now, ahead := Mono(time.Second), time.Hour
	l.Compare(ahead, now)
	for _, x := range []struct {
		what string
		by   time.Duration // how far wall time leaps
		want bool          // a lease from before still counts
	}{
		{"nothing", 0, true},
		{"a leap that is too small", 6 * time.Millisecond, true},
		{"another one", 6 * time.Millisecond, false},
		{"a wall clock that is set back", -time.Minute, true},
		{"a pause after that", 100 * time.Millisecond, false},
	} {
		since := now
		now, ahead = now.Add(time.Millisecond), ahead+x.by
		l.Compare(ahead, now)
		if l.Steady(since) != x.want {
			t.Errorf("after %s, an older lease counts: %v", x.what, !x.want)
		}
		if !l.Steady(now) {
			t.Errorf("after %s, no new lease counts", x.what)
		}
	}
}

func TestSteadyIsOptional(t *testing.T) {
	if !Steady(nil).Since(1) || Steady(Never).Since(1) {
		t.Error("without a judge, leases count; Never lets none count")
	}
}
