package push

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A sender snoozes each event that finds the target unavailable. The event then waits in the
// group's retry list, where it takes neither memory nor a slot of the sender.
//
// The sender never concludes from the success of other events that an event is at fault. The same
// pattern arises from a crash loop, or from one dead backend behind a proxy that hashes requests.

const (
	minBackoff = time.Second
	maxBackoff = time.Minute
	// maxOutage is the time for which an event is snoozed at least, for each of its attempts.
	maxOutage = 6 * time.Hour
	// maxSnoozes lasts maxOutage. The first six delays together are as long as one of the others.
	maxSnoozes = uint32(maxOutage/maxBackoff) + 5
	// maxRest is how long a failed request keeps its slot at most.
	maxRest = 2 * time.Second
)

// snoozes returns how many earlier deliveries of an event have ended without a nack. Only a few of
// them can have had another end than a snooze.
func snoozes(d *wire.Delivery) uint32 { return d.Attempt - min(d.Attempt, d.Failures+1) }

// health is what a sender knows about its target.
type health struct {
	// All requests from downSince on have found the target unavailable. That is outdated at
	// downUntil, when their events would have returned unless they were cancelled.
	downSince, downUntil time.Time
	cause                string

	slowUntil      time.Time // until then, it matters that a request has failed slowly
	throttledUntil time.Time // the target has asked for no requests until then
}

// note records the verdict on a request, and completes it. It turns the verdict into a nack if the
// event should no longer wait for the target.
func (h *health) note(d *wire.Delivery, v verdict) verdict {
	now, n := time.Now(), snoozes(d)
	if v.result != observe.PushUnavailable {
		h.downUntil = time.Time{}
		return v
	}
	if v.took >= maxRest {
		h.slowUntil = now.Add(2 * maxBackoff)
	}
	if n/maxSnoozes > d.Failures {
		return verdict{result: observe.PushFailed, cause: truncate(fmt.Sprintf(
			"the target was unavailable for %.0f hours: %s", maxOutage.Hours(), v.cause))}
	}
	// An event that has failed before may always get this response, and must not stop the group.
	if v.throttled && n == 0 {
		h.throttledUntil = later(h.throttledUntil, now.Add(v.retryAfter))
	}
	// The rest grows with the outage, so that a backlog does not flood a target that is down.
	if v.rest = min(h.downFor(), maxRest); v.throttled {
		v.rest = max(v.rest, minBackoff)
	}
	v.retryAfter = max(v.retryAfter, backoff.Nth(int(n), minBackoff, maxBackoff))
	if !h.down() {
		h.downSince = now
	}
	h.downUntil, h.cause = later(h.downUntil, now.Add(v.retryAfter+maxBackoff)), v.cause
	return v
}

func (h *health) down() bool { return time.Now().Before(h.downUntil) }

func (h *health) downFor() time.Duration {
	if !h.down() {
		return 0
	}
	return time.Since(h.downSince)
}

func later(a, b time.Time) time.Time {
	if b.After(a) {
		return b
	}
	return a
}
