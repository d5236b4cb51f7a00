package timeline

import "github.com/almanacdb/almanac/internal/core/base"

// Failure reports a delivery that was not acked.
type Failure struct {
	Position base.Position
	Kind     FailureKind
	Attempt  uint32 // attempt number of the delivery
	DelayMS  int64  // delay before the redelivery; for a nack, 0 selects the policy's backoff
	Error    string // optional error message, at most MaxFailureError bytes
	Member   uint64 // ID of the member that reports the failure; 0 if it is not known
}

// NoAttemptsLeft is the DelayMS of a FailureGiveUp whose handler has not given up, but has used all
// attempts that its worker allows. It is not a FailureKind, so that a gateway needs no feature
// level for it: nodes and ranges below BlockedKeysLevel ignore the delay of such a failure.
const NoAttemptsLeft = -1

// MaxFailureError is the maximum length in bytes of a stored Failure.Error. Longer messages are
// truncated.
const MaxFailureError = 1024

// FailureKind specifies why a delivery was not acked. The values are stored on disk; never renumber
// them.
type FailureKind uint8

// These are the reasons why a delivery can fail.
const (
	FailureNack    FailureKind = 1 // the application cannot process the event now
	FailureGiveUp  FailureKind = 2 // the application asks to dead-letter the event
	FailureOverdue FailureKind = 3 // the ack deadline expired
	// FailureLost means that the group member disconnected. This counts against
	// Policy.MaxDeliveries, but not against Policy.MaxAttempts.
	FailureLost FailureKind = 4
	// FailureAside is not a real failure. It puts an event that is still being processed into the
	// retry list, so that the event no longer holds back the group's cursor.
	FailureAside FailureKind = 5
	// FailureUntaken means that the delivery ended before the consumer's application received the
	// event. The delivery uses up an attempt number, but does not count against any limit on
	// attempts or deliveries.
	FailureUntaken FailureKind = 6
	// FailureSnooze means that the member wants the event again after Failure.DelayMS. Like
	// FailureUntaken, it uses up only an attempt number.
	FailureSnooze FailureKind = 7
	// FailureOutdated replaces the kind of a failure whose event the leader has given to another
	// member. It has no effect. Leaders use it from feature level 6.
	FailureOutdated FailureKind = 8
)

// fail records the failed delivery at the front of s.pending. If the event has used up its
// attempts, fail moves it to the dead-letter queue.
//
// `entry` is the event's retry entry. `listed` is true if the entry is already in the retry list,
// and false if it is new.
func (s *settler) fail(entry Retry, listed bool) (Outcome, error) {
	f := s.pending[0].failure
	if f.Kind == FailureOutdated {
		return Expired, nil
	}
	if f.Attempt == 0 && (f.Kind == FailureUntaken || f.Kind == FailureSnooze) {
		return Full, nil // no delivery has this number, and the entry could not be decoded
	}
	if f.Kind != FailureAside {
		replaced, err := s.replaced(f)
		if err != nil {
			return 0, err
		}
		if replaced {
			return Expired, nil
		}
	}
	value, ok, err := s.failedEvent(entry.Position, listed)
	if err != nil {
		return 0, err
	}
	if !ok {
		value = []byte(entry.Event)
		if len(value) == 0 {
			return NotFound, s.removeObsolete(entry.Position, listed)
		}
	}
	e, err := decodeEvent(entry.Position, value)
	if err != nil {
		return 0, err
	}
	if e.Flags.Withdrawn() {
		return Already, s.removeObsolete(entry.Position, listed)
	}
	if f.Kind != FailureAside {
		obsolete, err := Obsolete(s.v, s.p.id, &s.g, &e)
		if err != nil {
			return 0, err
		}
		if obsolete {
			return Superseded, s.discard(&e, listed)
		}
	}
	entry.KeyHash = KeyHash(e.OrderingKey)
	if s.rules.retryDetails {
		entry.IDHash = s.idHash(&e)
		entry.RetryDetails.add(f.Kind, s.clockMS)
	}
	readySinceMS := entry.NotBeforeMS
	reason := entry.add(s.policyFor(&e, f.Kind), f, s.clockMS)
	if f.Kind == FailureLost && s.rules.attempts {
		// The event keeps its place before those that its member had only prefetched.
		entry.NotBeforeMS = min(readySinceMS, entry.NotBeforeMS)
	}
	if reason == DeadByRequest && f.DelayMS == NoAttemptsLeft && s.rules.deadLettersBlock {
		reason = DeadAttempts
	}
	if reason == 0 && f.Kind != FailureAside {
		late, err := s.missesExpiry(&e, &entry)
		if err != nil {
			return 0, err
		}
		if late && entry.Taken() == 0 {
			return TooLate, s.expire(&e, listed)
		}
		if late { // A failure must not vanish.
			reason = DeadAttempts
			entry.Error = lateRetryError(entry.Error)
		}
	}
	switch {
	case reason != 0:
		if err := s.deadLetter(&entry, reason, &e, value, listed); err != nil {
			return Full, err
		}
		if e.Flags&FlagReplaced != 0 {
			return Dead, s.endReplaced(&e)
		}
		return Dead, nil
	// A refused snooze or release would become a missed deadline, and count against the event. The
	// list can exceed its limit only by the deliveries in flight, because the dispatcher stops
	// there.
	case !listed && !s.hasRoom() && f.Kind != FailureSnooze && (f.Kind != FailureUntaken || !s.rules.longLists):
		return Full, nil
	}
	return Retrying, s.putRetry(&entry, listed)
}

// failedEvent reads an event from the timeline. One that is not listed is above the cursor, so the
// walk has already moved s.events to it.
func (s *settler) failedEvent(pos base.Position, listed bool) (value []byte, ok bool, err error) {
	if listed {
		return s.v.Get(s.p.eventKey(pos))
	}
	value, err = s.events.value()
	return value, err == nil, err
}

// removeObsolete removes the entry, if any, of an event that cannot be delivered any more. An event
// can be set aside before its guard turns out to be false.
func (s *settler) removeObsolete(pos base.Position, listed bool) error {
	if !listed || !s.rules.longLists {
		return nil
	}
	return s.removeRetry(pos)
}
