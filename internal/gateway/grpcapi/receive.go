package grpcapi

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// defaultReceiveWait is how long Receive waits for the first event, unless the client sets a
	// timeout. maxReceiveWait is the longest timeout that a client can set.
	defaultReceiveWait = 20 * time.Second
	maxReceiveWait     = time.Minute
)

// Receive implements almanacv1.EventsServer.
func (s *eventsServer) Receive(ctx context.Context, r *almanacv1.ReceiveRequest) (*almanacv1.ReceiveResponse, error) {
	ctx, done := s.authorizer.Watch(ctx, almanacv1.Events_Receive_FullMethodName,
		rbac.OnTopic(rbac.Subscribe, r.GetTopic()))
	ctx, cancel := s.untilIsolated(ctx)
	defer cancel()
	resp, err := s.receive(ctx, r)
	if len(resp.GetEvents()) == 0 {
		err = events.IsolationOr(ctx, err)
	}
	// If the caller lost its permission during the call, drop the collected events. They are
	// redelivered after their ack deadline.
	if denied := done(); denied != nil {
		return nil, s.status(denied)
	}
	if err != nil && s.stopping.Err() != nil {
		err = errStopping()
	}
	return resp, s.status(err)
}

func (s *eventsServer) receive(ctx context.Context, r *almanacv1.ReceiveRequest) (*almanacv1.ReceiveResponse, error) {
	p := events.Poll{Events: int(max(r.Max, 1)), Bytes: apimsg.MaxDeliveryBytes, Wait: defaultReceiveWait}
	if r.WaitMs != nil {
		p.Wait = time.Duration(*r.WaitMs) * time.Millisecond
	}
	if p.Events > apimsg.MaxDeliveries || p.Wait < 0 || p.Wait > maxReceiveWait {
		return nil, fault.New(fault.Invalid, "the wait time (%v) or the number of events (%d) is out of range",
			p.Wait, p.Events).
			WithRemedy("request at most %d events, and wait between 0 and %v", apimsg.MaxDeliveries, maxReceiveWait)
	}
	var err error
	if p.Name, err = apimsg.MemberName(ctx, r.Member); err != nil {
		return nil, err
	}
	for m := (membership{r.Topic, r.Group}); ; {
		member := s.receivers.acquire(m, nil)
		fresh := member == nil
		if fresh {
			if member, err = s.joinPolls(ctx, m, r.MustExist); err != nil {
				return nil, err
			}
		}
		batch, err := member.Poll(ctx, p)
		// The topic or group may have been deleted since an earlier poll. This poll then joins the
		// group that now has its name.
		deleted := fault.KindOf(err) == fault.NotFound
		if deleted {
			s.receivers.discard(m, member, true)
		}
		s.receivers.release(m, member, batch)
		if err == nil {
			return receiveResponse(batch, member), nil
		}
		if fresh || !deleted {
			return nil, err
		}
	}
}

// joinPolls subscribes to a group, and acquires its receiver.
func (s *eventsServer) joinPolls(ctx context.Context, m membership, mustExist bool) (*receiver, error) {
	sub, err := s.events.Subscribe(ctx, m.topic, m.group,
		events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}, MustExist: mustExist},
		events.Identity{Member: wire.Member{Kind: timeline.PollingMember}})
	if err != nil {
		return nil, err
	}
	s.receivers.known.put(m, groupIDs{sub.Topic().ID, sub.Group().ID})
	r := s.receivers.acquire(m, sub)
	if r == nil || r.Subscription != sub { // the node is stopping, or another poll was faster
		sub.Close()
	}
	if r == nil {
		return nil, errStopping()
	}
	return r, nil
}

// receiveResponse converts deliveries to a response. Each delivery gets an ID with which the client
// can update it.
func receiveResponse(batch []wire.Delivery, to *receiver) *almanacv1.ReceiveResponse {
	list := apimsg.Deliveries(batch).GetDeliveries().GetEvents()
	apimsg.SetDeliveryIDs(list, batch, to.Group().ID, to.Member())
	return &almanacv1.ReceiveResponse{Events: list}
}
