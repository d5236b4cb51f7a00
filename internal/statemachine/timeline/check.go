package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// Limits of a published event. They bound keys and the memory that a reader
// allocates for one event; the size of a command bounds the size of payloads.
const (
	MaxMessageID   = 1024 // bytes
	MaxOrderingKey = 1024 // bytes
	MaxHeaders     = 1024 // headers of one event
)

// MaxDueMS is the last due time that a range's clock can reach, in milliseconds since
// 1970.
var MaxDueMS = base.MaxTimestamp.Millis()

// check says why an event cannot be published, whatever stands in its partition; nil if it can.
func (a *publisher) check(e *NewEvent, expects bool) *fault.Error {
	if f := e.Check(); f != nil {
		return f
	}
	limit := a.policy.MaxEventBytes
	if n := uint64(e.Contents()); limit > 0 && n > limit {
		return fault.New(fault.TooLarge, "an event of %d bytes is above the topic's limit of %d", n, limit).
			WithRemedy("store what it says elsewhere, and publish where; or raise max_event_bytes")
	}
	due := e.DueMS
	if due == 0 {
		due = a.clockMS + min(e.DelayMS, MaxDueMS)
	}
	if due > MaxDueMS {
		return fault.New(fault.Invalid, "due time is after the end of time, %d ms since 1970", MaxDueMS).
			WithRemedy("use milliseconds, and check that seconds or nanoseconds were not passed instead")
	}
	if maxDelay := a.policy.MaxHorizonMS; maxDelay > 0 && due-a.clockMS > maxDelay {
		return fault.New(fault.Invalid, "due time is %d ms ahead, and the topic's limit is %d ms",
			due-a.clockMS, maxDelay).
			WithRemedy("publish it later, or raise max_horizon_ms")
	}
	if expects && e.Expects && !a.policy.KeyIndex {
		return fault.New(fault.Invalid, "expect_last needs a topic with a key index").
			WithRemedy("create the topic with key_index; it is fixed at creation")
	}
	return nil
}

// Check says why no topic takes the event; nil if one may. It does not look at the due time.
func (e *NewEvent) Check() *fault.Error {
	above := func(what string, n, limit int) *fault.Error {
		return fault.New(fault.TooLarge, "%s of %d bytes is above the limit of %d",
			what, n, limit).WithRemedy("use a hash of it")
	}
	switch {
	case len(e.MessageID) > MaxMessageID:
		return above("a message id", len(e.MessageID), MaxMessageID)
	case len(e.OrderingKey) > MaxOrderingKey:
		return above("an ordering key", len(e.OrderingKey), MaxOrderingKey)
	case len(e.OnlyIf) > MaxGuard:
		return fault.New(fault.TooLarge, "a guard of %d bytes is above the limit of %d", len(e.OnlyIf), MaxGuard).
			WithRemedy("compare revisions instead of values, or fewer keys")
	case len(e.Headers) > MaxHeaders:
		return fault.New(fault.TooLarge, "%d headers are above the limit of %d", len(e.Headers), MaxHeaders).
			WithRemedy("put them into the payload")
	case e.Replace && e.MessageID == "":
		return fault.New(fault.Invalid, "replace needs a message id").
			WithRemedy("set message_id, which names the event to replace")
	case !e.Expects:
	case e.Replace:
		return fault.New(fault.Invalid, "replace and expect_last exclude one another").WithRemedy("set one of them")
	case len(e.OrderingKey) == 0:
		return fault.New(fault.Invalid, "expect_last needs an ordering key").
			WithRemedy("set ordering_key, whose last event is meant")
	case e.LastSeq < -1:
		return fault.New(fault.Invalid, "expect_last %d is no sequence",
			e.LastSeq).WithRemedy("use -1 if the key should have no event")
	}
	return nil
}

func conflict(expected, last int64) Published {
	f := fault.New(fault.Conflict, "the last event of the ordering key has sequence %d, not %d", last, expected)
	if last < 0 {
		f.Text = "the ordering key has no event"
	}
	return Published{
		Outcome:   OutcomeConflict,
		LastSeq:   last,
		Rejection: f.WithRemedy("read what was published since, and decide again"),
	}
}

// dueMS returns when an event falls due: as asked for, but never before the clock, so
// that nothing is inserted below it (E3). The first millisecond is the earliest, because
// the zero position stands before every event.
func dueMS(clockMS int64, e *NewEvent) int64 {
	switch {
	case e.DueMS != 0 && plant.On(plant.MovedBelowClock):
		return e.DueMS
	case e.DueMS != 0:
		return max(e.DueMS, clockMS, 1)
	case e.DelayMS > 0:
		return max(clockMS+e.DelayMS, 1)
	}
	return max(clockMS, 1)
}
