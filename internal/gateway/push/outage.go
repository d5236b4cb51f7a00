package push

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/observe"
)

// One failed request cannot show whether the target is down or fails only for that event. A sender
// assumes an outage, unless the target's health is good.

const (
	minBackoff = time.Second
	maxBackoff = time.Minute
	// maxOutage is how long a sender retries an event while the target is unavailable.
	maxOutage = 6 * time.Hour
	// maxStrikes is the number of strikes after which a sender blames the event for a failure. One
	// is too few, because a target with several backends may be partly down.
	maxStrikes = 5
	// maxParked is the number of events that a sender parks at most.
	maxParked = 1024
)

// health is a sender's evidence that failures are caused by events, and not by the target.
type health struct {
	// score is positive if the target has acked most recent new events. Retries do not count,
	// because those of a few events that always fail would soon outnumber all other requests.
	score int
	// recovered is when a retry last succeeded, which proves that the target has failed by itself.
	recovered time.Time
}

const (
	// maxScore lets an outage use up the score before the sender has to park anything.
	maxScore = maxInFlight
	// recoveryTime is how long the health stays bad after a retry has succeeded.
	recoveryTime = 30 * time.Second
)

func (h *health) note(acked, retry, redelivery bool) {
	switch {
	case retry && acked:
		h.recovered = time.Now()
	case retry || redelivery:
	case acked:
		h.score = min(h.score+1, maxScore)
	default:
		h.score = max(h.score-1, -maxScore)
	}
}

func (h *health) good() bool { return h.score > 0 && time.Since(h.recovered) > recoveryTime }

// failures is the history of an event's attempts that found the target unavailable.
type failures struct {
	since   time.Time // when the first attempt failed
	cause   string    // of the last attempt
	count   int
	acks    uint64 // sender.acks at the last attempt
	strikes int    // retries that failed although a healthy target had acked another event meanwhile
}

// noteAttempt records the verdict on an attempt. It turns the verdict into a nack if the event
// should no longer wait for the target.
func (s *sender) noteAttempt(j *job, v verdict) verdict {
	s.mu.Lock()
	defer s.mu.Unlock()
	f := &j.failures
	s.health.note(v.result == observe.PushAcked, f.count > 0, j.delivery.Attempt > 1)
	if v.result == observe.PushAcked {
		s.acks++
	}
	if v.result != observe.PushUnavailable {
		return v
	}
	if f.count == 0 {
		f.since = time.Now()
	} else if s.acks > f.acks && s.health.good() {
		f.strikes++
	}
	f.cause, f.count, f.acks = v.cause, f.count+1, s.acks
	blamed := f.strikes >= maxStrikes
	if until := time.Now().Add(v.retryAfter); v.throttled && !blamed && until.After(s.throttledUntil) {
		s.throttledUntil = until
	}
	// A blocked sender cannot wait for more strikes: it takes no new events, so no acks follow.
	blocked := s.crowded && s.active-s.parked >= maxInFlight
	switch {
	case v.suspicion != "" && (blamed || blocked && s.health.good() && f.count > 1):
		return verdict{result: observe.PushFailed, cause: v.suspicion}
	case time.Since(f.since) >= maxOutage:
		return verdict{result: observe.PushFailed, cause: truncate(fmt.Sprintf(
			"the target was unavailable for %.0f hours: %s", maxOutage.Hours(), v.cause))}
	}
	return v
}

// throttleDelay returns how much longer the target has asked for no requests at all.
func (s *sender) throttleDelay() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return max(time.Until(s.throttledUntil), 0)
}

// parking limits how often a sender parks events.
type parking struct {
	at    time.Time // when the sender last parked events
	acks  uint64    // sender.acks at that time
	delay time.Duration
}

// park prevents head-of-line blocking by events that keep failing. A parked event is still retried,
// but no longer counts against maxInFlight, so the sender takes another one.
//
// The new events also probe the target. While it acks none of them, the delay between two rounds
// doubles, so that an outage does not draw the whole backlog into memory. Nacked events that return
// are no probes, so they do not slow down the rounds for a healthy target.
func (s *sender) park() {
	defer s.requestMore()
	s.mu.Lock()
	defer s.mu.Unlock()
	last := s.parking
	if s.acks > last.acks || s.health.good() {
		last.delay = 0
	}
	if time.Since(last.at) < last.delay {
		return
	}
	s.crowded = false
	for _, j := range s.held {
		// An event that waits longer than the first backoff is obeying a Retry-After. It must not
		// hold up other events, unless the target has asked for a pause of all of them.
		f := &j.failures
		waitsAlone := time.Since(f.since) > minBackoff && time.Now().After(s.throttledUntil)
		stuck := f.count > 1 || f.count == 1 && (s.acks > f.acks || waitsAlone)
		if !stuck || j.parked {
			continue
		}
		if s.crowded = s.parked >= maxParked || !s.budget.tryPark(s.parked); !s.crowded {
			j.parked, s.parked = true, s.parked+1
			s.parking = parking{time.Now(), s.acks, min(max(2*last.delay, minBackoff), maxBackoff)}
		}
	}
}
