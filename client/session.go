package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// run keeps the subscription connected until the caller closes it or an error ends it.
func (s *Subscription) run(ctx context.Context) {
	defer close(s.done)
	defer s.cancel()
	go s.supervise(ctx)
	a := transport.Call{Pool: s.c.pool}
	for n := 0; ; n++ {
		node, e := a.Connect(ctx)
		began := time.Now()
		streamFailed := false // Close does not wait for a cluster that refuses all connections.
		if e == nil {
			e = s.session(ctx, node)
			streamFailed = e != nil
		}
		if s.finished(streamFailed) {
			return
		}
		if e == nil {
			e = &Error{Reason: ReasonUnavailable, Message: "the server ended the subscription"}
		}
		s.mu.Lock()
		if ctx.Err() != nil {
			e = rpcerr.Interrupted(ctx.Err(), cmp.Or(s.streamErr, e))
		}
		s.streamErr = e
		s.mu.Unlock()
		if time.Since(began) > transport.StableStreamAge {
			n = 0
		}
		if s.joinedBefore() {
			e = a.HandleStreamFailure(ctx, node, e, n)
		} else {
			e = a.HandleFailure(ctx, node, e)
		}
		if e != nil {
			s.fail(e)
			return
		}
	}
}

func (s *Subscription) joinedBefore() bool {
	select {
	case <-s.opened:
		return true
	default:
		return false
	}
}

func (s *Subscription) fail(e *Error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = e
	s.notifyAllLost()
}

// session runs one stream until it ends, or its node is silent. It returns nil if the server ended
// the stream without an error.
func (s *Subscription) session(ctx context.Context, node *transport.Server) *Error {
	ctx, cancel := context.WithCancel(ctx)
	via, open := s.restart(ctx, node)
	ended := make(chan *Error)
	go func() {
		e := s.runStream(ctx, via, open)
		cancel()
		ended <- e
	}()
	// The patience grows, so that a slow cluster is reached in the end.
	silent := s.watch(ctx, time.Duration(s.silentOpenings)*membertime.Ping)
	cancel()
	e := <-ended

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.keepsEvents { // Other members may get the prefetched events before the next stream opens.
		s.inbox.restart(time.Now(), true)
	}
	if s.heartbeat.opened {
		s.silentOpenings = 0
	} else if silent {
		s.silentOpenings++
	}
	if silent {
		return rpcerr.SilentNode()
	}
	return e
}

func (s *Subscription) runStream(ctx context.Context, node *transport.Server, open *almanacv1.SubscribeRequest) *Error {
	var sender sync.WaitGroup
	defer sender.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := almanacv1.NewEventsClient(node.Conn).Subscribe(ctx)
	if err != nil {
		return rpcerr.MarkNotSent(rpcerr.FromStatus(err))
	}
	s.mu.Lock()
	s.heartbeat.received = node.MeterOf(stream)
	s.mu.Unlock()
	if err := stream.Send(open); err != nil && !errors.Is(err, io.EOF) {
		return rpcerr.FromStatus(err)
	}
	first, err := stream.Recv()
	if err != nil {
		return rpcerr.FromStatus(err)
	}
	if wire.ViaProxy(stream) {
		node.Proxied.Store(true)
	}
	opened := first.GetOpened()
	if opened == nil {
		return &Error{
			Reason: ReasonInternal, Message: "the server did not confirm that the subscription joined the group",
		}
	}
	s.mu.Lock()
	s.groupID = cmp.Or(s.groupID, opened.GetGroupId())
	// If the group ID has changed, the group was deleted and recreated. The new group must not
	// receive the old group's acks.
	if id := opened.GetGroupId(); id != 0 && id != s.groupID {
		s.mu.Unlock()
		return &Error{
			Reason:  ReasonNotFound,
			Message: fmt.Sprintf("group %q was deleted", s.options.Group),
			Remedy:  "subscribe again to join the new group that now has the same name",
		}
	}
	s.streamErr = nil
	s.heartbeat.sentAt = time.Now()
	s.countSent(open)
	s.adopt(opened)
	s.mu.Unlock()
	if !s.joinedBefore() {
		close(s.opened)
	}

	sender.Go(func() { s.send(ctx, stream) })
	s.wakeSender()
	return s.receive(ctx, stream)
}

// adopt takes over the settings that the server has reported. The caller must hold s.mu.
func (s *Subscription) adopt(opened *almanacv1.SubscribeOpened) {
	s.setLimited(opened.GetLimited())
	s.inbox.setTimeout(time.Duration(opened.GetAckTimeoutMs()) * time.Millisecond)
	s.heartbeat.opened, s.heartbeat.responded = true, true
	if !s.keepsEvents { // The pings begin only now.
		s.reachedAllAt = time.Now()
	}
	s.keepsEvents = opened.GetKeepsEvents()
	s.keepsUntilDeadline = opened.GetKeepsUntilDeadline()
	if s.keepsEvents {
		s.heartbeat.pingDue = true // A node notices a client's silence only after its first ping.
		// An extension may have been lost with the last stream, and so may the event.
		s.extended = nil
		for _, d := range s.inbox.held {
			s.repeatExtension(d, time.Now(), 0)
		}
	}
}

// restart resets the subscription's state for a new stream, and returns its connection and its
// first message. It queues unconfirmed acks for resending. It also drops the prefetched events,
// because the server will redeliver them.
func (s *Subscription) restart(
	ctx context.Context, node *transport.Server,
) (*transport.Server, *almanacv1.SubscribeRequest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.joinedBefore() { // a node checks the policy only for a member's first stream
		s.memberID, s.streams = rand.Uint64()|1, 0
	}
	held := s.heldEvents()
	s.inbox.restart(time.Now(), s.keepsEvents)
	// After a silent opening, the connections may be at fault, as when a NAT has lost its state.
	// New ones may fail too, so the streams alternate between both kinds.
	needsNewConnection := s.silentOpenings > 0 && s.heartbeat.via == s.node
	s.heartbeat = heartbeat{via: node}
	if node.Proxied.Load() || needsNewConnection {
		s.heartbeat.via = s.c.pool.OwnConnection(ctx, node)
	}
	s.node = node
	for _, q := range s.updates {
		q.node = nil
	}
	clear(s.extending)
	s.answers.restart()
	open := &almanacv1.SubscribeOpen{
		Topic: s.options.Topic, Group: s.options.Group,
		Start: almanacv1.StartRule_START_RULE_EARLIEST, TellsTaken: true,
		Policy: s.options.Policy, Mode: s.options.Mode,
		Member: s.options.Member, MemberId: s.memberID, Reconnects: s.streams, Held: held,
	}
	s.streams++
	if s.options.Start == Latest {
		open.Start = almanacv1.StartRule_START_RULE_LATEST
	}
	return s.heartbeat.via, &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}}
}

// heldEvents lists the events that the member claims on a new stream. The caller must hold s.mu.
func (s *Subscription) heldEvents() (list []*almanacv1.HeldEvent) {
	add := func(id eventID, attempt uint32) {
		if attempt == 0 { // the application has acked an Event that it made up
			return
		}
		list = append(list, &almanacv1.HeldEvent{
			Partition: id.partition, Position: id.position.proto(), Generation: id.generation, Attempt: attempt,
		})
	}
	for id, d := range s.inbox.held {
		if d.state == deliveryTaken {
			add(id, d.attempt)
		}
	}
	for id, a := range s.answers.unconfirmed {
		add(id, a.attempt)
	}
	return list
}

type subscribeStream = almanacv1.Events_SubscribeClient

// reportInterval is how often an otherwise idle client reports its progress to the server. A report
// says how many deliveries the application has started to process.
const reportInterval = time.Second

// send sends acks and flow-control credits until the stream ends. After the application closes the
// subscription, send finishes sending and then half-closes the stream.
func (s *Subscription) send(ctx context.Context, stream subscribeStream) {
	ticker := time.NewTicker(reportInterval)
	defer ticker.Stop()
	for {
		ticked := false
		select {
		case <-s.wake:
		case <-ticker.C:
			ticked = true
		case <-ctx.Done():
			return
		}
		runtime.Gosched() // yield, so that other goroutines can add their acks to this batch
		requests, last := s.outgoing(ctx, ticked)
		for _, request := range requests {
			if stream.Send(request) != nil {
				return // the goroutine that runs Subscription.receive reports the stream's error
			}
		}
		if last {
			_ = stream.CloseSend() // CloseSend never returns an error
			return
		}
	}
}

// outgoing returns the messages to send now, and whether they are the stream's final messages.
//
// The caller sets `report` once per reportInterval. The messages then tell the server how many
// deliveries the application has started to process.
func (s *Subscription) outgoing(ctx context.Context, report bool) (requests []*almanacv1.SubscribeRequest, last bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ctx.Err() != nil { // the work belongs to the next stream
		s.wakeSender()
		return nil, false
	}
	if report {
		s.inbox.expire(time.Now())
	}
	report = report || s.reportDue
	s.reportDue = false
	requests = slices.Concat(s.outgoingCredit(report), s.outgoingAnswers(), s.outgoingExtensions(), s.outgoingPing())
	s.countSent(requests...)
	// The pings must continue until all answers are confirmed, however slow the commits are.
	return requests, s.closing && s.answers.empty()
}

// freeCredits returns how many more events the subscription wants now. The caller must hold s.mu.
func (s *Subscription) freeCredits() int {
	takesEvents := s.started && !s.draining && !s.closing && s.pool != resting
	if !takesEvents || s.answers.freshNacks >= maxUnconfirmedNacks {
		return 0
	}
	return max(s.options.Prefetch-s.withheld-s.inbox.granted, 0)
}

// outgoingCredit returns the credits and the progress report to send now. The caller must hold
// s.mu.
func (s *Subscription) outgoingCredit(report bool) []*almanacv1.SubscribeRequest {
	b := &s.inbox
	credits := s.freeCredits()
	demandChanged := b.demand.update(b.taken)
	// Below feature level 5, the server extends only deliveries that it knows to be taken.
	report = (report || len(s.extended) > 0 || b.demand.limited) && b.taken > b.reported
	if credits == 0 && !demandChanged && !report && !s.closing {
		return nil
	}
	m := b.creditMessage(credits)
	if s.closing {
		m.Wanted = new(uint64(0))
	}
	return []*almanacv1.SubscribeRequest{{Request: &almanacv1.SubscribeRequest_Credit{Credit: m}}}
}

// receive handles deliveries and ack results until the stream ends. It returns nil if the server
// ended the stream without an error. It never blocks on the application.
func (s *Subscription) receive(ctx context.Context, stream subscribeStream) *Error {
	for {
		response, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return rpcerr.FromStatus(err)
		}
		if e := s.handleResponse(ctx, response); e != nil {
			return e
		}
	}
}

// handleResponse handles one message, unless ctx shows that the subscription has left its stream.
func (s *Subscription) handleResponse(ctx context.Context, response *almanacv1.SubscribeResponse) *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if ctx.Err() != nil {
		return nil
	}
	if s.keepsUntilDeadline && !s.heartbeat.mayBeCut() { // DialOptions may hide the connection's bytes.
		s.heartbeat.responded = true
	}
	switch r := response.GetResponse().(type) {
	case *almanacv1.SubscribeResponse_Opened:
		s.adopt(r.Opened)
	case *almanacv1.SubscribeResponse_Pong:
		s.heartbeat.notePong(r.Pong.GetToken(), time.Now())
		s.reachedAllAt = s.heartbeat.sentAt
	case *almanacv1.SubscribeResponse_Notice:
		s.notice = rpcerr.FromProto(r.Notice)
	case *almanacv1.SubscribeResponse_Deliveries:
		s.notice = nil
		s.deliver(r.Deliveries.GetEvents())
		s.setLimited(r.Deliveries.GetLimited())
	case *almanacv1.SubscribeResponse_AckResults:
		for _, result := range r.AckResults.GetResults() {
			if e := s.settle(result); e != nil {
				return e
			}
		}
	}
	return nil
}

// deliver adds received events to the inbox, where they wait until the application calls Next.
// The caller must hold s.mu.
func (s *Subscription) deliver(events []*almanacv1.Delivery) {
	now := time.Now()
	for _, e := range events {
		s.inbox.setTimeout(time.Duration(e.GetDeadlineMs()) * time.Millisecond)
		d := &delivery{event: s.event(e, now), reachedAt: now}
		d.deliveryID = e.GetId()
		s.inbox.arrive(d, s.alreadySettled(d))
		if d.state == deliveryDone {
			// The new delivery would otherwise have the group's ack deadline.
			s.repeatExtension(s.inbox.held[d.event.id()], now, s.inbox.timeout)
		}
	}
	if s.draining || s.pool == resting {
		s.returnQueued()
	}
	s.signal()
}

// alreadySettled reports whether the application has already acked or nacked an event that has just
// arrived. The caller must hold s.mu.
//
// The server may redeliver an event before it has confirmed the event's ack. alreadySettled then
// acks the new delivery instead, because an ordered group accepts no other.
func (s *Subscription) alreadySettled(d *delivery) bool {
	was := s.answers.unconfirmed[d.event.id()]
	switch {
	case was == nil:
		return false
	case was.attempt >= d.event.Attempt:
		return true
	case was.nack != nil:
		return false
	}
	s.answers.add(&answer{eventID: was.eventID, receipt: receipt{d.event.Attempt, d.deliveryID}})
	s.wakeSender()
	return true
}

func (s *Subscription) event(d *almanacv1.Delivery, now time.Time) Event {
	e := Event{
		Topic: s.options.Topic, Partition: d.GetPartition(), Position: position(d.GetPosition()),
		MessageID: d.GetMessageId(), OrderingKey: d.GetOrderingKey(), Payload: d.GetPayload(),
		Attempt: d.GetAttempt(), Replayed: d.GetReplayed(), Failures: d.GetFailures(), ReceivedAt: now,
		Unanswered: d.GetUnanswered(),
		group:      s.options.Group, groupID: s.groupID, generation: d.GetGeneration(),
	}
	for _, h := range d.GetHeaders() {
		e.Headers = append(e.Headers, Header{Name: h.GetName(), Value: h.GetValue()})
	}
	return e
}
