package timeline

import "github.com/almanacdb/almanac/internal/core/fault"

// These are the limits on a published event. They restrict the length of storage keys, and the
// memory that a reader allocates for one event. The payload is limited only by the maximum size of
// a command.
const (
	MaxMessageID   = 1024 // bytes
	MaxOrderingKey = 1024 // bytes
	MaxHeaders     = 1024 // headers per event
)

// check validates an event against the topic's policy, without reading the partition. It returns
// nil for a valid event, and otherwise the reason for rejecting it.
func (a *publisher) check(e *NewEvent, expects bool) *fault.Error {
	if f := e.Check(); f != nil {
		return f
	}
	limit := a.policy.MaxEventBytes
	if n := uint64(e.Contents()); limit > 0 && n > limit {
		return fault.New(fault.TooLarge, "the event has %d bytes, which exceeds the topic's limit of %d", n, limit).
			WithRemedy("store the payload elsewhere and publish a reference to it, or raise max_event_bytes")
	}
	due := e.DueMS
	if due == 0 {
		due = a.clockMS + min(e.DelayMS, MaxDueMS)
	}
	if due > MaxDueMS {
		return fault.New(fault.Invalid, "the due time exceeds the maximum of %d ms since 1970", MaxDueMS).
			WithRemedy("use milliseconds, and check that seconds or nanoseconds were not passed instead")
	}
	if maxDelay := a.policy.MaxHorizonMS; maxDelay > 0 && due-a.clockMS > maxDelay {
		return fault.New(fault.Invalid, "the due time is %d ms in the future, which exceeds the topic's limit of %d ms",
			due-a.clockMS, maxDelay).
			WithRemedy("publish it later, or raise max_horizon_ms")
	}
	if expects && e.Expects && !a.policy.KeyIndex {
		return fault.New(fault.Invalid, "expect_last requires a topic with a key index").
			WithRemedy("create the topic with key_index; the setting cannot be changed later")
	}
	return nil
}

// Check validates the event against the limits that apply to every topic. It returns nil for a
// valid event, and otherwise the reason for rejecting it. It does not check the due time.
func (e *NewEvent) Check() *fault.Error {
	above := func(what string, n, limit int) *fault.Error {
		return fault.New(fault.TooLarge, "%s of %d bytes exceeds the limit of %d",
			what, n, limit).WithRemedy("use a shorter value, such as a hash")
	}
	switch {
	case len(e.MessageID) > MaxMessageID:
		return above("a message ID", len(e.MessageID), MaxMessageID)
	case len(e.OrderingKey) > MaxOrderingKey:
		return above("an ordering key", len(e.OrderingKey), MaxOrderingKey)
	case len(e.OnlyIf) > MaxGuard:
		return fault.New(fault.TooLarge, "a guard of %d bytes exceeds the limit of %d", len(e.OnlyIf), MaxGuard).
			WithRemedy("compare revisions instead of values, or fewer keys")
	case len(e.Headers) > MaxHeaders:
		return fault.New(fault.TooLarge, "the event has %d headers, which exceeds the limit of %d",
			len(e.Headers), MaxHeaders).
			WithRemedy("move some of the headers into the payload")
	case e.Replace && e.MessageID == "":
		return fault.New(fault.Invalid, "replace requires a message ID").
			WithRemedy("set message_id to the ID of the event to replace")
	case e.UniqueWhileUnfinished && e.MessageID == "":
		return fault.New(fault.Invalid, "an event that is unique while unfinished requires a message ID").
			WithRemedy("set the ID that the event should keep until it is finished")
	case e.UniqueWhileUnfinished && e.Replace:
		return fault.New(fault.Invalid, "an event cannot both replace another and be unique while unfinished").
			WithRemedy("set only one of the two options")
	case !e.Expects:
	case e.Replace:
		return fault.New(fault.Invalid, "replace and expect_last are mutually exclusive").
			WithRemedy("set only one of them")
	case len(e.OrderingKey) == 0:
		return fault.New(fault.Invalid, "expect_last requires an ordering key").
			WithRemedy("set ordering_key to the key whose last event should be checked")
	case e.LastSeq < -1:
		return fault.New(fault.Invalid, "expect_last must be a sequence number or -1, but is %d",
			e.LastSeq).WithRemedy("use -1 to require that the ordering key has no event")
	}
	return nil
}

func conflict(expected, last int64) Published {
	f := fault.New(fault.Conflict, "the last event of the ordering key has sequence %d, but expect_last is %d",
		last, expected)
	if last < 0 {
		f.Text = "expect_last does not match: the ordering key has no event"
	}
	return Published{
		Outcome:   OutcomeConflict,
		LastSeq:   last,
		Rejection: f.WithRemedy("read the latest events of the ordering key, then retry with an updated expect_last"),
	}
}
