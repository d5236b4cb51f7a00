package backoff

import (
	"math"
	"testing"
	"time"
)

func TestDelaysDoubleUpToTheLimit(t *testing.T) {
	var delay time.Duration
	for n, want := range []time.Duration{3, 6, 12, 24, 25, 25} {
		delay = Next(delay, 3, 25)
		if nth := Nth(n, 3, 25); delay != want || nth != want {
			t.Errorf("delay %d is %d or %d, want %d", n, delay, nth, want)
		}
	}
}

func TestDelaysDoNotOverflow(t *testing.T) {
	const limit = math.MaxInt64
	var delay time.Duration
	for n := range 100 {
		delay = Next(delay, time.Second, limit)
		if nth := Nth(n, time.Second, limit); delay < time.Second || nth != delay {
			t.Fatalf("delay %d is %v or %v", n, delay, nth)
		}
	}
}
