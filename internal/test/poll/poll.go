// Package poll lets tests wait for a condition that no channel reports.
//
// Its time limits only detect hangs, and are not assertions about speed. A caller passes the
// longest time that an idle machine needs, and the package allows a multiple of that.
package poll

import (
	"context"
	"testing"
	"time"
)

const (
	// slowdown is how many times longer than an idle machine a busy one may take.
	slowdown = 6
	// The interval between two checks doubles from minInterval to maxInterval.
	minInterval = time.Millisecond
	maxInterval = 50 * time.Millisecond
)

// Context returns a context for work that takes at most limit on an idle machine. It also ends with
// the test.
func Context(t testing.TB, limit time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), slowdown*limit)
	t.Cleanup(cancel)
	return ctx
}

// Until calls check until it returns the zero value, such as a nil error or an empty string. Any
// other result describes what is still missing, and appears in the failure message.
func Until[T comparable](t testing.TB, limit time.Duration, what string, check func(context.Context) T) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), slowdown*limit)
	defer cancel()
	var done, last T
	for interval := minInterval; ; interval = min(2*interval, maxInterval) {
		missing := check(ctx)
		if missing == done {
			return
		}
		// If the deadline interrupted this check, the previous result is more informative.
		if ctx.Err() == nil || last == done {
			last = missing
		}
		select {
		case <-time.After(interval):
		case <-ctx.Done():
			t.Fatalf("still waiting for %s after %v: %v", what, slowdown*limit, last)
			return
		}
	}
}

// True is Until for a condition that has nothing to report, with a limit of 10 seconds.
func True(t testing.TB, what string, holds func() bool) {
	t.Helper()
	Until(t, 10*time.Second, what, func(context.Context) string {
		if holds() {
			return ""
		}
		return "the condition is false"
	})
}
