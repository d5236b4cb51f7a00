package grpcapi

import (
	"context"
	"errors"
	"io"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Subscribe implements almanacv1.EventsServer.
func (s *eventsServer) Subscribe(stream almanacv1.Events_SubscribeServer) error {
	open, start, err := receiveOpen(stream)
	if err != nil {
		return s.status(err)
	}
	limit, err := subscriber.SizeLimitOf(stream.Context())
	if err != nil {
		return s.status(err)
	}
	as := events.NewGroup{Start: timeline.Start{Rule: start}}
	setPolicy(&as.Policy, open.GetPolicy())
	if mode := modeOf(open.GetMode()); mode != 0 {
		if set := as.Policy.Mode; set != 0 && set != mode {
			return s.status(fault.New(fault.Invalid, "the request sets mode to %v, but policy.mode to %v",
				mode, set).WithRemedy("set only one of them"))
		}
		as.Policy.Mode = mode
	}
	who, err := identityOf(stream.Context(), open)
	if err != nil {
		return s.status(err)
	}
	sub, err := s.events.Subscribe(stream.Context(), open.GetTopic(), open.GetGroup(), as, who)
	if err != nil {
		return s.status(err)
	}
	s.receivers.known.put(membership{open.GetTopic(), open.GetGroup()}, groupIDs{sub.Topic().ID, sub.Group().ID})
	// Isolation ends a stream as a shutdown does, so the member keeps its events.
	options := s.subscribers
	stopping, cancel := s.untilIsolated(options.Stopping)
	defer cancel()
	options.Stopping = stopping
	return s.status(subscriber.Serve(options, stream, open, limit, sub))
}

// identityOf returns the member that opens a stream, with the events that it claims.
func identityOf(ctx context.Context, open *almanacv1.SubscribeOpen) (who subscription.Identity, err error) {
	who.Member = wire.Member{ID: open.GetMemberId(), Reconnects: open.GetReconnects()}
	for _, e := range open.GetHeld() {
		if who.ID == 0 || e.GetAttempt() == 0 {
			return who, fault.New(fault.Invalid, "a held event needs its attempt number, and the stream a member_id")
		}
		who.Held = append(who.Held, wire.Claim{
			Partition: base.Partition(e.GetPartition()), Position: apimsg.Position(e.GetPosition()),
			Generation: e.GetGeneration(), Attempt: e.GetAttempt(),
		})
	}
	who.Name, err = apimsg.MemberName(ctx, open.GetMember())
	return who, err
}

// receiveOpen receives and validates the first message of a Subscribe stream. That message must set
// the field "open".
func receiveOpen(stream almanacv1.Events_SubscribeServer) (*almanacv1.SubscribeOpen, timeline.StartRule, error) {
	first, err := stream.Recv()
	if errors.Is(err, io.EOF) {
		return nil, 0, fault.New(fault.Invalid, "the stream ended before the client sent an open message").
			WithRemedy("send a message with the field \"open\" first")
	}
	if err != nil {
		return nil, 0, err
	}
	open := first.GetOpen()
	if open == nil {
		return nil, 0, fault.New(fault.Invalid, "the first message of a Subscribe stream must be an open message").
			WithRemedy("send a message with the field \"open\" first")
	}
	if err := checkPolicy(open.GetPolicy()); err != nil {
		return nil, 0, err
	}
	switch open.GetStart() {
	case almanacv1.StartRule_START_RULE_UNSPECIFIED, almanacv1.StartRule_START_RULE_EARLIEST:
		return open, timeline.StartEarliest, nil
	case almanacv1.StartRule_START_RULE_LATEST:
		return open, timeline.StartLatest, nil
	}
	return nil, 0, fault.New(fault.Invalid, "start rule %d is unknown",
		open.GetStart()).WithRemedy("use earliest or latest")
}
