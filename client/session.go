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
)

// maxAckPositions is the maximum number of positions in one ack.
const maxAckPositions = 5000

// stableStreamAge is how long a stream must stay open to reset the reconnect backoff.
const stableStreamAge = 5 * time.Second

// run keeps the subscription connected until the caller closes it or an error ends it.
func (s *Subscription) run(ctx context.Context) {
	defer close(s.done)
	a := attempts{c: s.c}
	for n := 0; ; n++ {
		server, e := a.reach(ctx, a.server())
		began := time.Now()
		if e == nil {
			e = s.session(ctx, server)
		}
		if s.finished() {
			return
		}
		if e == nil {
			e = &Error{Reason: ReasonUnavailable, Message: "the server ended the subscription"}
		}
		s.mu.Lock()
		if ctx.Err() != nil {
			e = contextError(ctx.Err(), cmp.Or(s.streamErr, e))
		}
		s.streamErr = e
		s.mu.Unlock()
		if time.Since(began) > stableStreamAge {
			n = 0
		}
		if s.joinedBefore() {
			e = s.resume(ctx, &a, server, e, n)
		} else {
			e = a.handleFailure(ctx, server, e)
		}
		if e != nil {
			s.fail(e)
			return
		}
	}
}

// finished reports whether the caller has closed the subscription and the server has confirmed all
// acks.
func (s *Subscription) finished() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.closing && len(s.unsettled) == 0
}

func (s *Subscription) joinedBefore() bool {
	select {
	case <-s.opened:
		return true
	default:
		return false
	}
}

// resume decides whether to reconnect after a stream failed with the error e. If so, it waits for
// the backoff delay and returns nil. Otherwise it returns the error that ends the subscription.
func (s *Subscription) resume(ctx context.Context, a *attempts, from *server, e *Error, n int) *Error {
	broken := e.cause != nil && e.Reason == ReasonInternal // gRPC itself reports a lost stream as Internal
	if !transient(e) && !broken && !s.c.opts.auth.shouldRelogin(e, n) {
		return e
	}
	a.unreachable.since = time.Time{} // restart the connect timeout for the next stream
	a.next = s.c.hinted(e)
	if a.next == nil && (e.shouldFailOver() || broken) {
		s.c.failOver(from)
	}
	return sleep(ctx, s.c.opts.pause(n), e)
}

// transient reports whether a server's error may be temporary. An expired deadline counts as
// temporary. A server returns that error for a subscribe or ack request while it has no quorum.
func transient(e *Error) bool { return idempotent.mayRetry(e) || e.Reason == ReasonDeadline }

func (s *Subscription) fail(e *Error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = e
}

// session runs one stream until it ends. It returns nil if the server ended the stream without
// an error.
func (s *Subscription) session(ctx context.Context, server *server) *Error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := almanacv1.NewEventsClient(server.conn).Subscribe(ctx)
	if err != nil {
		return fromStatus(err).with(notSent)
	}
	if err := stream.Send(s.restart()); err != nil && !errors.Is(err, io.EOF) {
		return fromStatus(err)
	}
	stopWaiting := s.limitOpening(cancel)
	first, err := stream.Recv()
	if silent := stopWaiting(); silent {
		return silentNode()
	} else if err != nil {
		return fromStatus(err)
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
	s.adopt(opened)
	s.mu.Unlock()
	if !s.joinedBefore() {
		close(s.opened)
	}

	var running sync.WaitGroup
	var e *Error
	running.Go(func() { s.send(ctx, stream) })
	running.Go(func() {
		e = s.receive(ctx, stream)
		cancel()
	})
	s.wakeSender()
	silent := s.watch(ctx)
	cancel()
	if running.Wait(); silent {
		return silentNode()
	}
	return e
}

// adopt takes over the settings that the server has reported. The caller must hold s.mu.
func (s *Subscription) adopt(opened *almanacv1.SubscribeOpened) {
	s.setLimited(opened.GetLimited())
	s.inbox.setTimeout(time.Duration(opened.GetAckTimeoutMs()) * time.Millisecond)
	if s.keepsEvents = opened.GetKeepsEvents(); s.keepsEvents {
		// An extension may have been lost with the last stream, and so may the event.
		s.extended = nil
		for _, d := range s.inbox.held {
			s.repeatExtension(d, time.Now(), 0)
		}
	}
}

// restart resets the subscription's state for a new stream, and returns the first message to send
// on that stream. It queues unconfirmed acks for resending. It also drops the prefetched events,
// because the server will redeliver them.
func (s *Subscription) restart() *almanacv1.SubscribeRequest {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.joinedBefore() { // a node checks the policy only for a member's first stream
		s.memberID, s.streams = rand.Uint64()|1, 0
	}
	held := s.heldEvents()
	credits := max(s.options.Prefetch-s.inbox.restart(time.Now(), s.keepsEvents), 0)
	s.pong = nil
	clear(s.extending)
	for id, batch := range s.inFlight {
		delete(s.inFlight, id)
		s.sendAgain(batch, batch.positions)
	}
	clear(s.busy)
	open := &almanacv1.SubscribeOpen{
		Topic: s.options.Topic, Group: s.options.Group,
		Start: almanacv1.StartRule_START_RULE_EARLIEST, Credits: uint32(credits), TellsTaken: true,
		Policy: s.options.Policy, Mode: s.options.Mode,
		Member: s.options.Member, MemberId: s.memberID, Reconnects: s.streams, Held: held,
	}
	s.streams++
	if s.options.Start == Latest {
		open.Start = almanacv1.StartRule_START_RULE_LATEST
	}
	if s.closing || s.draining || !s.started {
		// Request no deliveries. Either the application has not called Next yet, or the stream is
		// needed only to send the remaining acks.
		open.Credits = 0
	}
	if s.inbox.demand.limited { // only a credit message can say how many deliveries are wanted
		s.inbox.credit, open.Credits = open.Credits, 0
	}
	return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}}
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
		if !d.takenAt.IsZero() {
			add(id, d.attempt)
		}
	}
	for id, settling := range s.unsettled {
		add(id, settling.attempt)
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
// Until the subscription closes, each partition has at most one batch of acks in flight. Later acks
// wait in a queue, so the batches grow when commits are slow.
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
	for key, positions := range s.waiting {
		for len(positions) > 0 && (s.closing || s.busy[key] == 0 && !s.ackPause) {
			n := min(len(positions), maxAckPositions)
			s.lastAck++
			attempts := make([]uint32, n)
			for i, p := range positions[:n] {
				attempts[i] = s.unsettled[eventID{key, p}].attempt
			}
			ack := &almanacv1.Ack{
				AckId:      s.lastAck,
				Partition:  key.partition,
				Generation: key.generation,
				Positions:  protoPositions(positions[:n]),
				Attempts:   protoAttempts(attempts),
			}
			// Send each ack in its own message, because an ack can be large.
			requests = append(requests, &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Acks{
				Acks: &almanacv1.SubscribeAcks{Acks: []*almanacv1.Ack{ack}},
			}})
			s.inFlight[s.lastAck] = ackBatch{ackKey: key, positions: positions[:n:n], attempts: attempts}
			s.busy[key]++
			positions = positions[n:]
		}
		if len(positions) == 0 {
			delete(s.waiting, key)
		} else {
			s.waiting[key] = positions
		}
	}
	requests = append(requests, s.outgoingNacks()...)
	// When the subscription closes, tell the server one last time how many events the application
	// has received. Only those events count as delivered; the prefetched ones do not.
	report, s.reportDue = report || s.reportDue, false
	if s.draining {
		s.inbox.credit = 0
	}
	if b := &s.inbox; s.closing {
		b.credit = 0
		return append(requests, b.creditMessage()), true
	} else if b.demand.update(b.taken) || b.credit > 0 ||
		(report || len(s.extended) > 0 || b.demand.limited) && b.taken > b.reported {
		// Send the progress report before the deadline extensions. The server extends an event's
		// ack deadline only after it has learned that the application has received the event.
		requests = append(requests, b.creditMessage())
	}
	return slices.Concat(requests, s.outgoingExtensions(), s.outgoingPing()), false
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
			return fromStatus(err)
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
	switch r := response.GetResponse().(type) {
	case *almanacv1.SubscribeResponse_Opened:
		s.adopt(r.Opened)
	case *almanacv1.SubscribeResponse_Pong:
		s.pong, s.pongIsNew = r.Pong, true
	case *almanacv1.SubscribeResponse_Notice:
		s.notice = fromProto(r.Notice)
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
		d := &delivery{event: s.event(e, now)}
		s.inbox.arrive(d, s.alreadySettled(&d.event))
		if d.dropped {
			// The new delivery would otherwise have the group's ack deadline.
			s.repeatExtension(s.inbox.held[d.event.id()], now, s.inbox.timeout)
		}
	}
	s.returnQueued()
	s.signal()
}

// alreadySettled reports whether the application has already acked or nacked an event that has just
// arrived. The caller must hold s.mu.
//
// The server may redeliver an event before it has confirmed the event's ack. alreadySettled then
// updates the ack's attempt number, so that the ack applies to the new delivery.
func (s *Subscription) alreadySettled(e *Event) bool {
	was, ok := s.unsettled[e.id()]
	if ok && !was.nack && e.Attempt > was.attempt {
		was.attempt = e.Attempt
		s.unsettled[e.id()] = was
	}
	return ok && was.attempt >= e.Attempt
}

func (s *Subscription) event(d *almanacv1.Delivery, now time.Time) Event {
	e := Event{
		Topic: s.options.Topic, Partition: d.GetPartition(), Position: position(d.GetPosition()),
		MessageID: d.GetMessageId(), OrderingKey: d.GetOrderingKey(), Payload: d.GetPayload(),
		Attempt: d.GetAttempt(), Replayed: d.GetReplayed(), Failures: d.GetFailures(), ReceivedAt: now,
		group: s.options.Group, groupID: s.groupID, generation: d.GetGeneration(),
	}
	for _, h := range d.GetHeaders() {
		e.Headers = append(e.Headers, Header{Name: h.GetName(), Value: h.GetValue()})
	}
	return e
}

// settle handles the server's response to an ack or a nack. After a transient failure, it arranges
// for a resend with backoff. It returns only permanent errors. The caller must hold s.mu.
func (s *Subscription) settle(result *almanacv1.AckResult) *Error {
	if list, ok := s.extending[result.GetAckId()]; ok {
		delete(s.extending, result.GetAckId())
		s.confirmExtensions(list, result)
		s.signal()
	}
	batch, ok := s.inFlight[result.GetAckId()]
	if !ok {
		return nil
	}
	delete(s.inFlight, result.GetAckId())
	if batch.nack == nil {
		s.busy[batch.ackKey]--
	}
	defer s.wakeSender()

	outcomes := result.GetOutcomes()
	switch {
	case result.GetError() != nil:
		s.sendAgain(batch, batch.positions)
		if e := fromProto(result.GetError()); !transient(e) {
			return e
		}
		s.holdAcks()
		return nil
	case len(outcomes) != 1 && len(outcomes) != len(batch.positions):
		return &Error{Reason: ReasonInternal, Message: "the server returned the wrong number of outcomes for an ack"}
	}
	again := s.confirm(batch, outcomes)
	if len(s.unsettled) == 0 {
		close(s.settled)
		s.settled = make(chan struct{})
	}
	if len(again) == 0 {
		s.pauses = 0
		return nil
	}
	s.sendAgain(batch, again)
	s.holdAcks()
	return nil
}

// confirm processes the server's response to a batch of acks, and returns the events whose acks
// must be resent. The caller must hold s.mu. An ack must be resent in two cases:
//   - The server had no room to record the ack, because the group's ack window was full.
//   - The group delivers events in order, and has redelivered the event since the ack was sent.
func (s *Subscription) confirm(batch ackBatch, outcomes []almanacv1.AckOutcome) (again []Position) {
	// The new batch `done` overwrites the array behind batch.positions. This is safe, because the
	// positions to resend are copied to a separate slice.
	done := ackBatch{ackKey: batch.ackKey, positions: batch.positions[:0]}
	for i, p := range batch.positions {
		id, sent := eventID{batch.ackKey, p}, settling{batch.attempts[i], batch.nack != nil}
		switch outcomes[min(i, len(outcomes)-1)] {
		case almanacv1.AckOutcome_ACK_OUTCOME_WINDOW_FULL:
			if batch.nack == nil {
				again = append(again, p)
				continue
			} // a nack need not be resent, because the event is redelivered anyway
		case almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED:
			if now := s.unsettled[id]; !sent.nack && !now.nack && now.attempt > sent.attempt {
				again = append(again, p)
				continue
			} // in all other cases, the server will redeliver the event
		case almanacv1.AckOutcome_ACK_OUTCOME_RETRYING: // the event will be redelivered
		default:
			if batch.nack == nil {
				done.positions = append(done.positions, p)
			}
		}
		if now := s.unsettled[id]; now == sent || !now.nack && !sent.nack {
			delete(s.unsettled, id)
		}
	}
	if len(done.positions) > 0 {
		s.inbox.settled.add(done)
	}
	return again
}

// sendAgain queues the acks or nacks of the given events for resending. The caller must hold s.mu.
func (s *Subscription) sendAgain(batch ackBatch, positions []Position) {
	if batch.nack != nil {
		s.nacks = append(s.nacks, batch)
		return
	}
	s.waiting[batch.ackKey] = append(positions, s.waiting[batch.ackKey]...)
}

// holdAcks stops sending acks until the next backoff delay has passed. The caller must hold s.mu.
func (s *Subscription) holdAcks() {
	if s.ackPause {
		return
	}
	s.ackPause = true
	time.AfterFunc(s.c.opts.pause(s.pauses), func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.ackPause = false
		s.wakeSender()
	})
	s.pauses++
}
