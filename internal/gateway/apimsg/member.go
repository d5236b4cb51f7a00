package apimsg

import (
	"context"
	"strings"
	"unicode/utf8"

	"google.golang.org/grpc/peer"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// maxMemberName is the maximum length of a member's name, in bytes.
const maxMemberName = 128

// MemberName validates the name that a member of a group has given itself. If it has none,
// MemberName returns the caller's address.
func MemberName(ctx context.Context, name string) (string, error) {
	if len(name) > maxMemberName || !utf8.ValidString(name) {
		return "", fault.New(fault.Invalid, "a member's name must be UTF-8 text of at most %d bytes", maxMemberName)
	}
	if p, ok := peer.FromContext(ctx); ok && name == "" && p.Addr != nil {
		return p.Addr.String(), nil
	}
	return name, nil
}

// Update validates the update of a polled delivery. It returns a claim for an extension, nothing
// for an ack, and a failure otherwise.
func Update(u *almanacv1.DeliveryUpdate, id DeliveryID) (failures []timeline.Failure, claims []wire.Claim, err error) {
	var nack *almanacv1.Nack
	if u.Action != almanacv1.DeliveryAction_DELIVERY_ACTION_ACK { // An ack allocates nothing.
		at := []*almanacv1.Position{{DueMs: id.Position.DueMS, Sequence: id.Position.Seq}}
		nack = &almanacv1.Nack{Positions: at, Attempts: []uint32{id.Attempt}, DelayMs: u.DurationMs, Error: u.Error}
	}
	// A field without effect is rejected, because the caller probably meant another action.
	takesDuration, takesError := false, false
	switch u.Action {
	case almanacv1.DeliveryAction_DELIVERY_ACTION_ACK:
	case almanacv1.DeliveryAction_DELIVERY_ACTION_RELEASE:
		failures = []timeline.Failure{{Position: id.Position, Kind: timeline.FailureUntaken, Attempt: id.Attempt}}
	case almanacv1.DeliveryAction_DELIVERY_ACTION_NACK:
		takesDuration, takesError = true, true
		failures, err = Failures(nack)
	case almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP:
		takesError, nack.GiveUp = true, true
		nack.Exhausted = u.Exhausted
		failures, err = Failures(nack)
	case almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE:
		takesDuration, nack.Snooze = true, true
		failures, err = Failures(nack)
	case almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND:
		takesDuration = true
		claims, err = Extensions(&almanacv1.SubscribeExtend{
			Partition: uint32(id.Partition.Partition), Positions: nack.Positions, ByMs: u.DurationMs,
			Generation: id.Generation, Attempts: nack.Attempts,
		}, 1)
		if err != nil {
			return nil, nil, err
		}
		claims[0].Sequence = u.Sequence
	default:
		return nil, nil, fault.New(fault.Invalid, "the update has no valid action").
			WithRemedy("use ack, nack, give_up, snooze, release or extend")
	}
	if len(failures) > 0 {
		failures[0].Member = id.Member.ID
	}
	name := func() string { return strings.ToLower(strings.TrimPrefix(u.Action.String(), "DELIVERY_ACTION_")) }
	switch {
	case u.DurationMs != 0 && !takesDuration:
		err = fault.New(fault.Invalid, "the action %s takes no duration", name())
	case u.Error != "" && !takesError:
		err = fault.New(fault.Invalid, "the action %s takes no error text", name())
	case u.Exhausted && !nack.GetGiveUp():
		err = fault.New(fault.Invalid, "the action %s does not take `exhausted`", name())
	case u.Sequence != 0 && claims == nil:
		err = fault.New(fault.Invalid, "the action %s takes no sequence number", name())
	}
	return failures, claims, err
}
