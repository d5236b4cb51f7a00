package apimsg

import (
	"slices"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// MaxDeliveries and MaxDeliveryBytes limit the number and the total size of the deliveries in one
// message.
const (
	MaxDeliveries    = 1000
	MaxDeliveryBytes = 1 << 20
)

// Deliveries converts a batch of deliveries to a Subscribe response. The response shares the
// payloads of the batch instead of copying them.
func Deliveries(batch []wire.Delivery) *almanacv1.SubscribeResponse {
	all := make([]struct {
		delivery almanacv1.Delivery
		position almanacv1.Position
	}, len(batch))
	list := make([]*almanacv1.Delivery, len(batch))
	for i := range batch {
		from, to, at := &batch[i], &all[i].delivery, &all[i].position
		at.DueMs, at.Sequence = from.Event.Position.DueMS, from.Event.Position.Seq
		to.Partition, to.Position, to.Attempt = uint32(from.Partition.Partition), at, from.Attempt
		to.Generation, to.Failures, to.DeadlineMs, to.Replayed = from.Generation, from.Failures, from.DeadlineMS,
			from.Replayed
		to.Unanswered = from.Unanswered
		to.ExpiresInMs = from.ExpiresInMS
		to.MessageId, to.OrderingKey, to.Payload = from.Event.MessageID, from.Event.OrderingKey, from.Event.Payload
		to.Headers = Headers(from.Event.Headers)
		list[i] = to
	}
	return &almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Deliveries{
		Deliveries: &almanacv1.Deliveries{Events: list},
	}}
}

// Headers converts the headers of a stored event. It omits the hidden ones, because a program that
// copies the headers would give another event the same idempotency keys or origin.
func Headers(stored []timeline.Header) []*almanacv1.Header {
	if len(stored) == 0 {
		return nil
	}
	headers := make([]*almanacv1.Header, 0, len(stored))
	for _, h := range stored {
		if !timeline.IsHiddenHeader(h.Name) {
			headers = append(headers, &almanacv1.Header{Name: h.Name, Value: h.Value})
		}
	}
	return headers
}

// MaxNackDelayMS is the longest redelivery delay that a nack may request: 365 days.
const MaxNackDelayMS = 365 * 24 * 3600 * 1000

// CheckAttempts checks that an ack carries a valid count of delivery attempt numbers. An ack can
// carry none, one that applies to all its events, or one per event.
func CheckAttempts(m *almanacv1.Ack) error {
	if n := len(m.GetAttempts()); n > 1 && n != len(m.GetPositions()) {
		return fault.New(fault.Invalid, "the ack has %d positions but %d attempt numbers", len(m.GetPositions()), n).
			WithRemedy("send the attempt number that came with each delivery")
	}
	return nil
}

// Failures validates a nack and converts it to one failure for each nacked event. It truncates the
// nack's error text to timeline.MaxFailureError bytes.
func Failures(m *almanacv1.Nack) ([]timeline.Failure, error) {
	positions, attempts := m.GetPositions(), m.GetAttempts()
	if len(attempts) != 1 && len(attempts) != len(positions) || slices.Contains(attempts, 0) {
		return nil, fault.New(fault.Invalid, "the nack has %d positions and %d attempt numbers; it needs either one "+
			"attempt number per position or a single one for all, and none may be 0",
			len(positions), len(attempts)).
			WithRemedy("send the attempt number that came with each delivery")
	}
	if d := m.GetDelayMs(); d < 0 || d > MaxNackDelayMS {
		return nil, fault.New(fault.Invalid,
			"the delay of a nack or snooze is %d ms, but must be between 0 and %d (365 days)", d, MaxNackDelayMS)
	}
	kind := timeline.FailureNack
	switch {
	case m.GetGiveUp() && m.GetSnooze():
		return nil, fault.New(fault.Invalid, "a nack must not both give up and snooze")
	case m.GetExhausted() && !m.GetGiveUp():
		return nil, fault.New(fault.Invalid, "a nack must give up if its attempts are exhausted")
	case m.GetGiveUp():
		kind = timeline.FailureGiveUp
	case m.GetSnooze():
		kind = timeline.FailureSnooze
	}
	delayMS := m.GetDelayMs()
	if m.GetExhausted() {
		delayMS = timeline.NoAttemptsLeft
	}
	errorText := strings.ToValidUTF8(m.GetError()[:min(len(m.GetError()), timeline.MaxFailureError)], "")
	failures := make([]timeline.Failure, len(positions))
	for i, p := range positions {
		failures[i] = timeline.Failure{
			Position: Position(p),
			Kind:     kind,
			Attempt:  attempts[min(i, len(attempts)-1)],
			DelayMS:  delayMS,
			Error:    errorText,
		}
	}
	return failures, nil
}

// maxExtensionMS is the latest ack deadline that a member can ask for, from now.
const maxExtensionMS = 24 * 3600 * 1000

// Extensions validates a request to extend the ack deadlines of at most `limit` events, and
// converts it to one claim for each.
func Extensions(m *almanacv1.SubscribeExtend, limit int) ([]wire.Claim, error) {
	positions, attempts := m.GetPositions(), m.GetAttempts()
	switch by := m.GetByMs(); {
	case by <= 0 || by > maxExtensionMS:
		return nil, fault.New(fault.Invalid, "cannot extend an ack deadline by %d ms", by).
			WithRemedy("extend it by 1 ms to 24 h")
	case len(positions) > limit:
		return nil, fault.New(fault.Invalid, "cannot extend %d ack deadlines at once", len(positions)).
			WithRemedy("extend at most %d events at once", limit)
	case len(attempts) > 1 && len(attempts) != len(positions):
		return nil, fault.New(fault.Invalid, "the extension has %d positions, but %d attempt numbers",
			len(positions), len(attempts)).WithRemedy("send one attempt number for each position, or one for all")
	}
	claims := make([]wire.Claim, len(positions))
	for i, p := range positions {
		claims[i] = wire.Claim{
			Partition: base.Partition(m.GetPartition()), Position: Position(p), Generation: m.GetGeneration(),
			ExtendMS: m.GetByMs(),
		}
		if len(attempts) > 0 {
			claims[i].Attempt = attempts[min(i, len(attempts)-1)]
		}
	}
	return claims, nil
}

// AckOutcomes maps the outcome of an ack or nack to its API value.
var AckOutcomes = map[timeline.Outcome]almanacv1.AckOutcome{
	timeline.Done:     almanacv1.AckOutcome_ACK_OUTCOME_DONE,
	timeline.Already:  almanacv1.AckOutcome_ACK_OUTCOME_ALREADY,
	timeline.NotFound: almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND,
	timeline.Full:     almanacv1.AckOutcome_ACK_OUTCOME_WINDOW_FULL,
	timeline.Expired:  almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED,
	timeline.Retrying: almanacv1.AckOutcome_ACK_OUTCOME_RETRYING,
	timeline.Dead:     almanacv1.AckOutcome_ACK_OUTCOME_DEAD,
	timeline.Extended: almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED,

	timeline.Superseded: almanacv1.AckOutcome_ACK_OUTCOME_ALREADY,
	timeline.TooLate:    almanacv1.AckOutcome_ACK_OUTCOME_ALREADY,
}

// Position converts an event position from the API. A nil message gives the zero position.
func Position(p *almanacv1.Position) base.Position {
	return base.Position{DueMS: p.GetDueMs(), Seq: p.GetSequence()}
}

// Positions converts a list of event positions from the API.
func Positions(from []*almanacv1.Position) []base.Position {
	to := make([]base.Position, len(from))
	for i, p := range from {
		to[i] = Position(p)
	}
	return to
}

// EventCount converts the event counts of one time interval to their API message.
func EventCount(s *timeline.Step) *almanacv1.EventCount {
	return &almanacv1.EventCount{
		StartMs: s.FromMS, Count: s.Events, Bytes: s.Bytes, Estimated: s.Estimated, Waiting: s.Waiting, Dead: s.Dead,
	}
}

// GroupStates returns the state of a consumer group in each partition. The state is either
// "running", or says why the group receives no new events from that partition.
func GroupStates(partitions []events.Progress) []almanacv1.GroupState {
	// A worker whose slots are all busy stops polling, and so has no session in any partition.
	working := slices.ContainsFunc(partitions, func(p events.Progress) bool {
		return p.Dispatch.Members == 0 && p.Dispatch.InFlight > 0
	})
	states := make([]almanacv1.GroupState, len(partitions))
	for i := range partitions {
		states[i] = groupState(&partitions[i], working)
	}
	return states
}

func groupState(p *events.Progress, working bool) almanacv1.GroupState {
	switch {
	case p.Group.Policy.Paused:
		return almanacv1.GroupState_GROUP_STATE_PAUSED
	case p.Dispatch.Members == 0 && !working:
		return almanacv1.GroupState_GROUP_STATE_NO_MEMBERS
	}
	switch p.Dispatch.Pause {
	case wire.WindowFull:
		return almanacv1.GroupState_GROUP_STATE_WINDOW_FULL
	case wire.RetryFull:
		return almanacv1.GroupState_GROUP_STATE_RETRY_FULL
	case wire.MemoryFull:
		return almanacv1.GroupState_GROUP_STATE_MEMORY
	case wire.RateLimited:
		return almanacv1.GroupState_GROUP_STATE_RATE_LIMITED
	case wire.InFlightLimited:
		return almanacv1.GroupState_GROUP_STATE_IN_FLIGHT_LIMITED
	case wire.KeyLimited:
		return almanacv1.GroupState_GROUP_STATE_KEY_LIMITED
	}
	return almanacv1.GroupState_GROUP_STATE_RUNNING
}
