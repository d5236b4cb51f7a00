package client

import (
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/client/internal/retry"
)

// A suspect is an event that may be crashing its workers. The events of a crashed process return
// together, so a process runs one suspect at a time. The next crash then counts against no other.

const (
	// suspectThreshold is 2, so that one ordinary crash slows nothing down.
	suspectThreshold = 2
	// confirmationTimeout keeps an unavailable range from blocking the events of other ranges.
	confirmationTimeout = 5 * time.Second

	suspectDelayPerAttempt = 200 * time.Millisecond
	maxSuspectDelay        = 20 * time.Second
)

// All workers of the process share these locks, because a crash ends all of them.
var (
	suspectSlot sync.Mutex // held until the result of the running suspect is confirmed
	// suspectSnoozes is read-locked once for each snooze of a suspect that is not confirmed yet.
	suspectSnoozes sync.RWMutex
)

func (e *Event) suspect() bool { return e.Unanswered >= suspectThreshold }

// snoozeSuspect postpones a suspect while another one runs. The delay grows, so that a long wait
// costs few writes. Its jitter separates the events.
func snoozeSuspect(s *Subscription, e *Event) error {
	mean := min(time.Duration(e.Attempt)*suspectDelayPerAttempt, maxSuspectDelay)
	if err := s.Nack(NackOptions{Snooze: true, Delay: retry.Jitter(mean, 0.5, 1.5)}, e); err != nil {
		return err
	}
	suspectSnoozes.RLock()
	defer suspectSnoozes.RUnlock()
	awaitAnswer(s, e)
	return nil
}

// awaitSuspectSnoozes waits for the snoozes that are in flight, which a crash would lose.
func awaitSuspectSnoozes() {
	suspectSnoozes.Lock()
	defer suspectSnoozes.Unlock()
}

// awaitAnswer waits for a while until the cluster has confirmed the ack or nack of an event.
func awaitAnswer(s *Subscription, e *Event) {
	ctx, cancel := context.WithTimeout(s.life, confirmationTimeout)
	defer cancel()
	_ = s.flushOne(ctx, e.id())
}
