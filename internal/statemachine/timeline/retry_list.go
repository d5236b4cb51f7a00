package timeline

import (
	"encoding/binary"
	"hash/fnv"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Retry is an entry in a group's retry list. The entry keeps track of an event that has not been
// acked, so that the group's cursor can move past the event.
type Retry struct {
	Position    base.Position
	Deliveries  uint32 // number of deliveries recorded in the log; equals the last attempt number
	Untaken     uint32 // number of deliveries that count against no limit, such as prefetched and snoozed ones
	Failures    uint32 // nacks and missed deadlines
	NotBeforeMS int64  // earliest time of redelivery, by the timestamp oracle's clock
	KeyHash     uint64 // hash of the event's ordering key; 0 if it has none
	Error       string // error message of the last failure
	Event       string // the encoded event, if retention has deleted it from the timeline
	Replayed    bool   // the group had finished the event, and a redrive or replay queued it again
	Round       uint16 // distinguishes that from earlier redrives and replays; 0 below feature level 5
	RetryDetails
}

// RetryDetails holds the fields of a Retry that are written from WaitingLevel on.
type RetryDetails struct {
	FailedMS int64  // when the last failure was recorded; 0 if there was none, or the time is unknown
	Overdue  uint32 // how many of the failures were missed deadlines
	Snoozed  bool   // NotBeforeMS is the end of a snooze, and not of a backoff
	Kept     bool   // Event has a copy, which counts for the quota, and which a rewind keeps
	IDHash   uint64 // hash of the event's message ID; 0 if it has none
}

// WaitingLevel is the feature level from which a job keeps its ID, and does not stop retention,
// however long it waits.
const WaitingLevel = 6

// add updates the details for one failure.
func (d *RetryDetails) add(kind FailureKind, clockMS int64) {
	d.Snoozed = kind == FailureSnooze
	switch kind {
	case FailureOverdue:
		d.Overdue++
		d.FailedMS = clockMS
	case FailureNack, FailureGiveUp, FailureLost:
		d.FailedMS = clockMS
	}
}

// RetriedEvent returns an event that is in a group's retry list; ok is false if there is none.
func RetriedEvent(
	r storage.Reader, id base.PartitionID, g base.GroupID, pos base.Position,
) (e Event, ok bool, err error) {
	if e, ok, err = ReadEvent(r, id, pos); ok || err != nil {
		return e, ok, err
	}
	entry, ok, err := ReadRetry(r, id, g, pos)
	if !ok || entry.Event == "" || err != nil {
		return Event{}, false, err
	}
	e, err = decodeEvent(pos, []byte(entry.Event))
	return e, err == nil, err
}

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
		if replaced, err := s.replaced(f); replaced || err != nil {
			return Expired, err
		}
	}
	value, ok, err := s.failedEvent(entry.Position, listed)
	if err != nil {
		return 0, err
	}
	if !ok {
		if value = []byte(entry.Event); len(value) == 0 {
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
	entry.KeyHash = KeyHash(e.OrderingKey)
	if s.details {
		entry.IDHash = KeyHash([]byte(e.MessageID))
		entry.RetryDetails.add(f.Kind, s.clockMS)
	}
	reason := entry.add(&s.g.Policy, f, s.clockMS)
	switch {
	case reason != 0:
		if err := s.deadLetter(&entry, reason, &e, value, listed); err != nil {
			return Full, err
		}
		return Dead, nil
	// A refused snooze or release would become a missed deadline, and count against the event. The
	// list can exceed its limit only by the deliveries in flight, because the dispatcher stops
	// there.
	case !listed && !s.hasRoom() && f.Kind != FailureSnooze && (f.Kind != FailureUntaken || !s.longLists):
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
	if !listed || !s.longLists {
		return nil
	}
	return s.removeRetry(pos)
}

// add updates the entry for one failure. It returns the reason to dead-letter the event, or 0 if
// the event should be retried.
func (e *Retry) add(p *Policy, f *Failure, clockMS int64) DeadReason {
	if f.Kind == FailureAside { // not a real failure: the delivery is still in progress, so do not count it
		e.Deliveries = max(f.Attempt, 1) - 1
		return 0
	}
	e.Deliveries, e.NotBeforeMS = f.Attempt, clockMS
	if f.Kind == FailureUntaken {
		e.Untaken++
		return 0
	}
	if f.Error != "" {
		e.Error = f.Error[:min(len(f.Error), MaxFailureError)]
	}
	if f.Kind == FailureSnooze {
		e.Untaken++
		e.NotBeforeMS += min(max(f.DelayMS, 0), math.MaxInt64-clockMS)
		return 0
	}
	if f.Kind != FailureLost {
		e.Failures++
		pause := p.backoff(e.Position, e.Failures)
		if f.DelayMS > 0 {
			pause = f.DelayMS
		}
		e.NotBeforeMS += min(pause, math.MaxInt64-clockMS)
	}
	switch {
	case f.Kind == FailureGiveUp:
		return DeadByRequest
	case e.Failures >= p.MaxAttempts:
		return DeadAttempts
	case e.Taken() >= p.MaxDeliveries:
		return DeadDeliveries
	}
	return 0
}

// Taken returns the number of deliveries that Policy.MaxDeliveries limits. It excludes those that
// were snoozed, or got no further than a client's prefetch buffer.
func (e *Retry) Taken() uint32 { return e.Deliveries - e.Untaken }

// isSnoozed reports whether the entry waits for the end of a snooze. One from before WaitingLevel
// does not say what happened last. In doubt it counts as snoozed, so that retrying the jobs in
// backoff does not wake it.
func (e *Retry) isSnoozed() bool { return e.Snoozed || (e.FailedMS == 0 && e.Untaken > 0) }

// keptBytes returns what the entry adds to Group.KeptBytes.
func (e *Retry) keptBytes() uint64 {
	if !e.Kept {
		return 0
	}
	return uint64(len(e.Event))
}

// KeyHash returns a non-zero hash of an ordering key, or 0 if the key is empty.
func KeyHash(key []byte) uint64 {
	if len(key) == 0 {
		return 0
	}
	h := fnv.New64a()
	_, _ = h.Write(key)
	return max(1, h.Sum64())
}

func (p *partition) readRetry(r storage.Reader, g base.GroupID, pos base.Position) (Retry, bool, error) {
	value, ok, err := r.Get(p.retryKey(g, pos))
	if !ok || err != nil {
		return Retry{}, false, err
	}
	e, err := decodeRetry(p.id, pos, value)
	return e, err == nil, err
}

// ReadRetry returns the entry of an event in a group's retry list; ok is false if it has none.
func ReadRetry(r storage.Reader, p base.PartitionID, g base.GroupID, pos base.Position) (e Retry, ok bool, err error) {
	return newPartition(p).readRetry(r, g, pos)
}

// ScanRetries passes each entry of a group's retry list to fn, in order of position, until fn
// returns false.
func ScanRetries(r storage.Reader, p base.PartitionID, g base.GroupID, fn func(Retry) bool) error {
	return ScanRetriesAfter(r, p, g, base.Position{}, fn)
}

// ScanRetriesAfter is like ScanRetries, but starts after the given position.
func ScanRetriesAfter(
	r storage.Reader, p base.PartitionID, g base.GroupID, after base.Position, fn func(Retry) bool,
) (err error) {
	w, err := newPositions(r, p, newPartition(p).groupPrefix(keys.FamilyRetry, g), after, endOf(math.MaxInt64))
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	for ; w.ok; w.next() {
		value, err := w.value()
		if err != nil {
			return err
		}
		e, err := decodeRetry(p, w.at, value)
		if err != nil || !fn(e) {
			return err
		}
	}
	return nil
}

// appendRetry appends the encoding of the retry entry e to b. It uses the oldest format that can
// store the entry. Older nodes never see a later one, because its field stays 0 until the range's
// feature level supports it.
func appendRetry(b []byte, e *Retry) []byte {
	format := byte(retryFormat)
	switch {
	case e.RetryDetails != RetryDetails{}:
		format = retryFormatDetails
	case e.Round > 0:
		format = retryFormatRound
	case e.Untaken > 0:
		format = retryFormatUntaken
	}
	b = codec.AppendNumbers(append(b, format), uint64(e.Deliveries), uint64(e.Failures), uint64(e.NotBeforeMS),
		e.KeyHash)
	b = codec.AppendBool(codec.AppendBytes(codec.AppendBytes(b, e.Error), e.Event), e.Replayed)
	if format >= retryFormatUntaken {
		b = binary.AppendUvarint(b, uint64(e.Untaken))
	}
	if format >= retryFormatRound {
		b = binary.AppendUvarint(b, uint64(e.Round))
	}
	if format == retryFormatDetails {
		b = codec.AppendNumbers(b, uint64(e.FailedMS), uint64(e.Overdue), e.IDHash)
		b = codec.AppendBool(b, e.Snoozed)
		b = codec.AppendBool(b, e.Kept)
	}
	return b
}

func decodeRetry(p base.PartitionID, pos base.Position, value []byte) (Retry, error) {
	r := codec.NewReader(value)
	format := byte(retryFormat)
	if len(value) > 0 && value[0] >= retryFormatUntaken && value[0] <= retryFormatDetails {
		format = r.Byte()
	} else {
		r.Format(retryFormat, "a retry entry")
	}
	e := Retry{
		Position:    pos,
		Deliveries:  r.Uint32(),
		Failures:    r.Uint32(),
		NotBeforeMS: int64(r.Uvarint()),
		KeyHash:     r.Uvarint(),
		Error:       r.Text(),
		Event:       r.Text(),
		Replayed:    r.Bool(),
	}
	if format >= retryFormatUntaken {
		if e.Untaken = r.Uint32(); e.Untaken == 0 && format == retryFormatUntaken || e.Untaken > e.Deliveries {
			r.Fail("the retry entry counts %d deliveries that no application received, but that count must be "+
				"between 1 and the total number of deliveries (%d)", e.Untaken, e.Deliveries)
		}
	}
	if format >= retryFormatRound {
		round := r.Uint32()
		if e.Round = uint16(round); (round == 0 && format == retryFormatRound) || round >= AnyRound {
			r.Fail("the round %d is out of range", round)
		}
	}
	if format == retryFormatDetails {
		e.RetryDetails = RetryDetails{
			FailedMS: int64(r.Uvarint()), Overdue: r.Uint32(), IDHash: r.Uvarint(), Snoozed: r.Bool(), Kept: r.Bool(),
		}
		if e.RetryDetails == (RetryDetails{}) || e.Overdue > e.Failures {
			r.Fail("the details %+v are not valid for %d failures", e.RetryDetails, e.Failures)
		}
	}
	if e.NotBeforeMS < 0 {
		r.Fail("the retry time %d ms is negative", e.NotBeforeMS)
	}
	if err := r.End("a retry entry"); err != nil {
		return Retry{}, corruptRecord(err, "cannot decode the retry entry of the event at %v in partition %v", pos, p)
	}
	return e, nil
}
