package grpcapi

import (
	"cmp"
	"context"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// defaultReceiveWait is how long Receive waits for the first event, unless the client sets a
	// timeout. maxReceiveWait is the longest timeout that a client can set.
	defaultReceiveWait = 20 * time.Second
	maxReceiveWait     = time.Minute
	maxReceiveSources  = 10_000
)

// polledGroup is one group of a poll, and its result.
type polledGroup struct {
	membership
	mustExist bool
	receiver  *receiver
	fresh     bool // the group was looked up during this poll
	subscription.Polled
}

func (g *polledGroup) grant() rbac.Grant { return rbac.OnTopic(rbac.Subscribe, g.topic) }

// Receive implements almanacv1.EventsServer.
func (s *eventsServer) Receive(ctx context.Context, r *almanacv1.ReceiveRequest) (*almanacv1.ReceiveResponse, error) {
	limits, err := pollLimits(ctx, r.Max, r.WaitMs, r.Member)
	if err != nil {
		return nil, s.status(err)
	}
	g := &polledGroup{membership: membership{r.Topic, r.Group}, mustExist: r.MustExist}
	if err := s.receive(ctx, almanacv1.Events_Receive_FullMethodName, []*polledGroup{g}, limits); err != nil {
		return nil, s.status(err)
	}
	if g.Err != nil {
		return nil, s.status(g.Err)
	}
	return &almanacv1.ReceiveResponse{Events: g.messages()}, nil
}

// ReceiveAny implements almanacv1.EventsServer.
func (s *eventsServer) ReceiveAny(
	ctx context.Context, r *almanacv1.ReceiveAnyRequest,
) (*almanacv1.ReceiveAnyResponse, error) {
	groups, err := s.receiveAny(ctx, r)
	if err != nil {
		return nil, s.status(err)
	}
	var results []*almanacv1.ReceiveResult
	unavailable := 0
	for i, g := range groups {
		switch {
		case g.Err != nil:
			results = append(results, &almanacv1.ReceiveResult{Index: uint32(i), Error: s.message(g.Err)})
			if fault.KindOf(g.Err) == fault.Unavailable {
				unavailable++
			}
		case len(g.Deliveries) > 0:
			results = append(results, &almanacv1.ReceiveResult{Index: uint32(i), Events: g.messages()})
		}
	}
	if unavailable == len(groups) {
		return nil, s.status(groups[0].Err)
	}
	return &almanacv1.ReceiveAnyResponse{Results: results}, nil
}

func (s *eventsServer) receiveAny(ctx context.Context, r *almanacv1.ReceiveAnyRequest) ([]*polledGroup, error) {
	limits, err := pollLimits(ctx, r.Max, r.WaitMs, r.Member)
	if err != nil {
		return nil, err
	}
	groups, err := polledGroups(r.Sources)
	if err != nil {
		return nil, err
	}
	allowed, err := s.authorizeEach(ctx, groups)
	if err != nil {
		return nil, err
	}
	err = s.receive(ctx, almanacv1.Events_ReceiveAny_FullMethodName, allowed, limits)
	if fault.KindOf(err) == fault.PermissionDenied { // A revocation concerns only some of the groups.
		_, err = s.authorizeEach(ctx, allowed)
	}
	return groups, err
}

// waitOf validates the optional wait time of a long poll.
func waitOf(ms *int64) (time.Duration, error) {
	if ms == nil {
		return defaultReceiveWait, nil
	}
	if *ms < 0 || *ms > maxReceiveWait.Milliseconds() {
		return 0, fault.New(fault.Invalid, "the wait time is %d ms, but must be between 0 and %v", *ms, maxReceiveWait).
			WithRemedy("to wait longer, repeat the request")
	}
	return time.Duration(*ms) * time.Millisecond, nil
}

// pollLimits validates the fields that both kinds of poll have.
func pollLimits(ctx context.Context, maxEvents uint32, waitMS *int64, member string) (p subscription.Poll, err error) {
	p = subscription.Poll{Events: int(max(maxEvents, 1)), Bytes: apimsg.MaxDeliveryBytes}
	if p.Events > apimsg.MaxDeliveries {
		return p, fault.New(fault.Invalid, "the number of events (%d) is out of range", p.Events).
			WithRemedy("request at most %d events", apimsg.MaxDeliveries)
	}
	p.Wait, err = waitOf(waitMS)
	if err != nil {
		return p, err
	}
	p.Name, err = apimsg.MemberName(ctx, member)
	return p, err
}

// polledGroups validates the sources of a ReceiveAnyRequest.
func polledGroups(sources []*almanacv1.ReceiveSource) ([]*polledGroup, error) {
	if len(sources) == 0 || len(sources) > maxReceiveSources {
		return nil, fault.New(fault.Invalid, "a poll must have 1 to %d sources, but has %d",
			maxReceiveSources, len(sources)).WithRemedy("divide the queues among several workers")
	}
	groups := make([]*polledGroup, len(sources))
	seen := make(map[membership]bool, len(sources))
	for i, source := range sources {
		m := membership{source.GetTopic(), source.GetGroup()}
		if seen[m] {
			return nil, fault.New(fault.Invalid, "the poll lists group %.255q of topic %.255q twice", m.group, m.topic)
		}
		seen[m] = true
		groups[i] = &polledGroup{membership: m, mustExist: source.GetMustExist()}
	}
	return groups, nil
}

// authorizeEach returns the groups that the caller may poll. The others get their denial.
func (s *eventsServer) authorizeEach(ctx context.Context, groups []*polledGroup) ([]*polledGroup, error) {
	allowed := make([]*polledGroup, 0, len(groups))
	for _, g := range groups {
		err := s.authorizer.Authorize(ctx, almanacv1.Events_ReceiveAny_FullMethodName, auth.Always(g.grant()), nil)
		switch {
		case err == nil:
			allowed = append(allowed, g)
		case fault.KindOf(err) == fault.PermissionDenied:
			g.Polled = subscription.Polled{Err: err}
		default:
			return nil, err
		}
	}
	return allowed, nil
}

// receive polls the groups, and stores their results in them. It returns an error that concerns the
// whole call. If the caller loses a permission meanwhile, it must not get the collected events,
// which are then redelivered after their ack deadline.
func (s *eventsServer) receive(
	call context.Context, method string, groups []*polledGroup, limits subscription.Poll,
) error {
	grants := make([]rbac.Grant, len(groups))
	for i, g := range groups {
		grants[i] = g.grant()
	}
	ctx, done := s.authorizer.Watch(call, method, grants...)
	ctx, cancel := s.untilIsolated(ctx)
	defer cancel()
	release := s.pollGroups(ctx, groups, limits)
	var aborted error
	switch {
	case s.stopping.Err() != nil:
		aborted = errStopping()
	case ctx.Err() != nil:
		aborted = subscription.IsolationOr(ctx, subscription.PollError(ctx))
	}
	if aborted != nil {
		for _, g := range groups {
			g.Err = nil // It would only repeat that the call was aborted.
		}
	}
	denied := done()
	if !slices.ContainsFunc(groups, func(g *polledGroup) bool { return len(g.Deliveries) > 0 }) {
		release()
		return cmp.Or(denied, aborted)
	}
	context.AfterFunc(call, release) // The call's context ends when its response has been sent.
	return denied
}

// pollGroups returns the function that frees the memory of the deliveries.
//
// A topic or group may have been deleted since another poll joined it. That is no error yet,
// because another one may now have its name. If other groups have waited, the next poll finds out.
func (s *eventsServer) pollGroups(
	ctx context.Context, groups []*polledGroup, limits subscription.Poll,
) (release func()) {
	for {
		release = s.pollReceivers(ctx, groups, limits)
		waited, outdated := false, false
		for _, g := range groups {
			waited = waited || g.Err == nil
			if fault.KindOf(g.Err) == fault.NotFound && !g.fresh {
				outdated = true
				g.Err = nil
			}
		}
		if waited || !outdated {
			return release
		}
		release()
	}
}

// pollReceivers polls the receivers that the groups have now, and creates the missing ones.
func (s *eventsServer) pollReceivers(
	ctx context.Context, groups []*polledGroup, limits subscription.Poll,
) (release func()) {
	for _, g := range groups {
		g.receiver, g.fresh = s.receivers.acquire(g.membership, func() (subscriber.Subscription, error) {
			return s.events.Subscribe(s.stopping, g.topic, g.group,
				events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}, MustExist: g.mustExist},
				subscription.Identity{Member: wire.Member{Kind: timeline.PollingMember}})
		})
	}
	joined := make([]*polledGroup, 0, len(groups))
	subscriptions := make([]subscriber.Subscription, 0, len(groups))
	for _, g := range groups {
		if g.receiver == nil {
			g.Err = errStopping()
			continue
		}
		g.Err = g.receiver.await(ctx, g.membership, len(groups) > 1)
		if g.Err != nil {
			g.fresh = g.fresh || g.mustExist // Its own join would have failed too.
			s.receivers.release(g.membership, g.receiver, 0, pollEnd{})
			continue
		}
		joined = append(joined, g)
		subscriptions = append(subscriptions, g.receiver.sub)
	}
	results, release := s.events.Poll(ctx, subscriptions, limits)
	for i, g := range joined {
		g.Polled = results[i]
	}
	end := s.pollEnd(ctx, joined)
	for _, g := range joined {
		if fault.KindOf(g.Err) == fault.NotFound {
			s.receivers.discard(g.membership, g.receiver, true)
		}
		s.receivers.release(g.membership, g.receiver, g.deadlineMS(), end)
	}
	return release
}

// deadlineMS returns the ack deadline of the group's last delivery, or 0.
func (g *polledGroup) deadlineMS() int64 {
	if len(g.Deliveries) == 0 {
		return 0
	}
	return g.Deliveries[len(g.Deliveries)-1].DeadlineMS
}

// messages converts the deliveries. Each gets an ID with which the client can update it.
func (g *polledGroup) messages() []*almanacv1.Delivery {
	list := apimsg.Deliveries(g.Deliveries).GetDeliveries().GetEvents()
	apimsg.SetDeliveryIDs(list, g.Deliveries, g.receiver.sub.Group().ID, g.receiver.sub.Member())
	return list
}
