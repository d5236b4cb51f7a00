package clienttest

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// eventsServer is the Events service. It is a separate type because some of its methods have the
// same names as methods of the KV service.
type eventsServer struct {
	*Server
	unimplemented
}

// unimplemented supplies stubs for those methods of the Events service that the fake server lacks.
type unimplemented struct {
	almanacv1.UnimplementedEventsServer
}

// Get implements Events.
func (s eventsServer) Get(_ context.Context, r *almanacv1.EventsGetRequest) (*almanacv1.EventsGetResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(r.GetTopic())
	if err != nil {
		return nil, err
	}
	e := t.find(r.GetEvent())
	if e == nil || e.gone {
		return nil, notFound("there is no such event")
	}
	out := &almanacv1.EventsGetResponse{Event: e.stored()}
	for name, g := range t.groups {
		out.Groups = append(out.Groups, g.at(e).message(name))
	}
	slices.SortFunc(out.Groups, func(a, b *almanacv1.EventGroup) int { return cmp.Compare(a.GetGroup(), b.GetGroup()) })
	return out, nil
}

// message converts p to an API message. The message describes the event's delivery state in the
// given group.
func (p *progress) message(group string) *almanacv1.EventGroup {
	out := &almanacv1.EventGroup{
		Group: group, Standing: max(p.standing, almanacv1.EventStanding_EVENT_STANDING_UNSETTLED),
	}
	switch {
	case p.holder != nil:
		out.Standing, out.SinceMs, out.UntilMs, out.Failures = almanacv1.EventStanding_EVENT_STANDING_IN_FLIGHT,
			p.sinceMS, p.untilMS, p.failures
	case p.standing == almanacv1.EventStanding_EVENT_STANDING_RETRYING:
		out.Failures, out.NextMs = p.failures, p.nextMS
	}
	return out
}

// find returns an event; nil if there is none.
func (t *topic) find(ref *almanacv1.EventRef) *event {
	if id := ref.GetMessageId(); id != "" {
		return t.byMessageID(t.partitionOf(ref, 0), id)
	}
	i := slices.IndexFunc(t.events, func(e *event) bool {
		return e.GetPartition() == ref.GetPartition() &&
			(inOrder(e.handle, ref.GetHandle()) == 0 || inOrder(e.GetPosition(), ref.GetHandle()) == 0)
	})
	if i < 0 {
		return nil
	}
	return t.events[i]
}

func (e *event) stored() *almanacv1.StoredEvent {
	state := almanacv1.EventState_EVENT_STATE_DUE
	if e.cancelled {
		state = almanacv1.EventState_EVENT_STATE_CANCELLED
	} else if e.skipped {
		state = almanacv1.EventState_EVENT_STATE_SKIPPED
	} else if e.GetPosition().GetDueMs() > time.Now().UnixMilli() {
		state = almanacv1.EventState_EVENT_STATE_PENDING
	}
	return &almanacv1.StoredEvent{
		Partition:   e.GetPartition(),
		Position:    e.GetPosition(),
		Handle:      e.handle,
		State:       state,
		MessageId:   e.GetMessageId(),
		OrderingKey: e.GetOrderingKey(),
		Headers:     e.GetHeaders(),
		Payload:     e.GetPayload(),
		Size:        uint64(proto.Size(e.Delivery)),
		OnlyIf:      e.onlyIf,
		Decided:     e.decided,
	}
}

// List implements Events. It sends one event per response.
func (s eventsServer) List(r *almanacv1.EventsListRequest, stream almanacv1.Events_ListServer) error {
	list, err := s.list(r)
	if err != nil {
		return err
	}
	for i, e := range list {
		if err := s.sendListed(e, i+1 == len(list), func(token []byte) error {
			return stream.Send(&almanacv1.EventsListResponse{Events: []*almanacv1.StoredEvent{e}, Token: token})
		}); err != nil {
			return err
		}
	}
	return nil
}

// sendListed sends one event of a listing, together with the token for resuming after that event.
// It then calls the test hook Faults.Listed.
func (s *Server) sendListed(e *almanacv1.StoredEvent, last bool, send func(token []byte) error) error {
	var token []byte
	if !last {
		token = fmt.Appendf(nil, "%d-%d", e.GetPosition().GetDueMs(), e.GetPosition().GetSequence())
	}
	if err := send(token); err != nil || s.Faults.Listed == nil {
		return err
	}
	return s.Faults.Listed(e)
}

// list returns the events that a request selects.
func (s *Server) list(r *almanacv1.EventsListRequest) ([]*almanacv1.StoredEvent, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(r.GetTopic())
	if err != nil {
		return nil, err
	}
	from := new(almanacv1.Position)
	if _, err := fmt.Sscanf(string(r.GetToken()), "%d-%d", &from.DueMs, &from.Sequence); err != nil &&
		len(r.GetToken()) > 0 {
		return nil, StatusError(codes.InvalidArgument, "invalid_argument",
			"the token was not returned by a previous list call")
	}
	var list []*almanacv1.StoredEvent
	for _, listed := range t.events {
		if e := listed.stored(); selects(r.GetFilter(), e) &&
			(len(r.GetToken()) == 0 || inOrder(e.GetPosition(), from) > 0) {
			list = append(list, e)
		}
	}
	if n := int(r.GetLimit()); n > 0 && n < len(list) {
		list = list[:n]
	}
	return list, nil
}

// Replay implements Events. It sends one event per response, and ignores the speed.
func (s eventsServer) Replay(r *almanacv1.EventsReplayRequest, stream almanacv1.Events_ReplayServer) error {
	if r.GetFollow() {
		return s.follow(r, stream)
	}
	list, err := s.due(r)
	if err != nil {
		return err
	}
	if r.GetGroup() != "" {
		running, err := s.replay(r, list)
		if err != nil {
			return err
		}
		return stream.Send(&almanacv1.EventsReplayResponse{Done: uint64(len(list)) - running, Running: running})
	}
	for i, e := range list {
		if err := s.sendListed(e, i+1 == len(list), func(token []byte) error {
			return stream.Send(&almanacv1.EventsReplayResponse{Events: []*almanacv1.StoredEvent{e}, Token: token})
		}); err != nil {
			return err
		}
	}
	return nil
}

// due returns the events that a replay request selects.
func (s *Server) due(r *almanacv1.EventsReplayRequest) ([]*almanacv1.StoredEvent, error) {
	filter := proto.CloneOf(r.GetFilter())
	if filter == nil {
		filter = &almanacv1.EventFilter{}
	}
	filter.States = almanacv1.EventStates_EVENT_STATES_DUE
	list, err := s.list(&almanacv1.EventsListRequest{Topic: r.GetTopic(), Filter: filter, Token: r.GetToken()})
	if err != nil {
		return nil, err
	}
	list = slices.DeleteFunc(list, func(e *almanacv1.StoredEvent) bool {
		return e.GetState() == almanacv1.EventState_EVENT_STATE_CANCELLED || r.Partition != nil &&
			(e.GetPartition() != r.GetPartition() || inOrder(e.GetPosition(), r.GetPosition()) < 0)
	})
	if n := int(r.GetCount()); n > 0 && n < len(list) {
		list = list[:n]
	}
	return list, nil
}

// follow sends events as they fall due, until the caller ends the call or the requested count is
// reached.
func (s *Server) follow(r *almanacv1.EventsReplayRequest, stream almanacv1.Events_ReplayServer) error {
	r = proto.CloneOf(r)
	if len(r.GetToken()) == 0 && r.GetPosition() == nil && r.GetFilter().GetFromMs() == 0 {
		r.Token = fmt.Appendf(nil, "%d-0", time.Now().UnixMilli())
		if err := stream.Send(&almanacv1.EventsReplayResponse{Token: r.Token}); err != nil {
			return err
		}
	}
	for left := r.GetCount(); ; {
		list, err := s.due(r)
		if err != nil {
			return err
		}
		for _, e := range list {
			if err := s.sendListed(e, false, func(token []byte) error {
				r.Token = token
				return stream.Send(&almanacv1.EventsReplayResponse{Events: []*almanacv1.StoredEvent{e}, Token: token})
			}); err != nil {
				return err
			}
			if left--; left == 0 {
				return nil
			}
		}
		select {
		case <-stream.Context().Done():
			return stream.Context().Err()
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// replay redelivers events to a group, except for the running ones, which it counts.
func (s *Server) replay(r *almanacv1.EventsReplayRequest, list []*almanacv1.StoredEvent) (running uint64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	g, err := s.group(r.GetTopic(), r.GetGroup())
	if err != nil {
		return 0, err
	}
	for _, e := range list {
		switch i, ok := g.t.search(e.GetPosition()); {
		case !ok:
		case g.at(g.t.events[i]).holder != nil && g.at(g.t.events[i]).untilMS != 0:
			running++
		default:
			g.redeliver(g.t.events[i])
		}
	}
	g.t.wake()
	return running, nil
}

func selects(f *almanacv1.EventFilter, e *almanacv1.StoredEvent) bool {
	pending := e.GetState() == almanacv1.EventState_EVENT_STATE_PENDING
	due := e.GetPosition().GetDueMs()
	switch states := f.GetStates(); {
	case states == almanacv1.EventStates_EVENT_STATES_DUE && pending,
		states <= almanacv1.EventStates_EVENT_STATES_PENDING && !pending,
		due < f.GetFromMs(), f.GetToMs() != 0 && due >= f.GetToMs(),
		!strings.HasPrefix(e.GetMessageId(), f.GetIdPrefix()),
		len(f.GetOrderingKey()) > 0 && !bytes.Equal(e.GetOrderingKey(), f.GetOrderingKey()):
		return false
	}
	for _, want := range f.GetHeaders() {
		if !slices.ContainsFunc(e.GetHeaders(), func(h *almanacv1.Header) bool { return proto.Equal(h, want) }) {
			return false
		}
	}
	return true
}

// Cancel implements Events.
func (s eventsServer) Cancel(
	_ context.Context, r *almanacv1.EventsCancelRequest,
) (*almanacv1.EventsCancelResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(r.GetTopic())
	if err != nil {
		return nil, err
	}
	out := &almanacv1.EventsCancelResponse{}
	for _, ref := range r.GetEvents() {
		out.Results = append(out.Results, t.cancel(ref))
	}
	return out, nil
}

func (t *topic) cancel(ref *almanacv1.EventRef) *almanacv1.EventChange {
	e := t.find(ref)
	if e == nil {
		return &almanacv1.EventChange{Answer: almanacv1.EventAnswer_EVENT_ANSWER_NOT_FOUND}
	}
	out := &almanacv1.EventChange{
		Answer: almanacv1.EventAnswer_EVENT_ANSWER_WITHDRAWN, Partition: e.GetPartition(), Position: e.GetPosition(),
	}
	if e.cancelled {
		out.Answer = almanacv1.EventAnswer_EVENT_ANSWER_ALREADY_CANCELLED
		return out
	}
	if e.cancelled = true; e.GetPosition().GetDueMs() > time.Now().UnixMilli() {
		out.Answer, e.gone = almanacv1.EventAnswer_EVENT_ANSWER_CANCELLED, true
		t.remove(e)
	}
	for _, g := range t.groups {
		p := g.at(e)
		if p.attempts > 0 {
			out.Answer = almanacv1.EventAnswer_EVENT_ANSWER_HANDED_OUT
		}
		if !p.settled() {
			p.holder, p.standing = nil, almanacv1.EventStanding_EVENT_STANDING_ACKED
		}
	}
	return out
}

// Reschedule implements Events.
func (s eventsServer) Reschedule(
	_ context.Context, r *almanacv1.EventsRescheduleRequest,
) (*almanacv1.EventsRescheduleResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(r.GetTopic())
	if err != nil {
		return nil, err
	}
	out, err := t.reschedule(r)
	if err != nil {
		return nil, err
	}
	t.wake()
	return &almanacv1.EventsRescheduleResponse{Result: out}, nil
}

func (t *topic) reschedule(r *almanacv1.EventsRescheduleRequest) (*almanacv1.EventChange, error) {
	e := t.find(r.GetEvent())
	if e == nil {
		return &almanacv1.EventChange{Answer: almanacv1.EventAnswer_EVENT_ANSWER_NOT_FOUND}, nil
	}
	to := &almanacv1.NewEvent{
		DueMs:       r.GetDueMs(),
		DelayMs:     r.GetDelayMs(),
		Payload:     e.GetPayload(),
		Headers:     e.GetHeaders(),
		MessageId:   e.GetMessageId(),
		OrderingKey: e.GetOrderingKey(),
	}
	if r.Payload != nil {
		to.Payload = r.GetPayload()
	}
	if cause := t.validate(to); cause != nil {
		return nil, withStatus(cause)
	}
	answer := t.move(e, to)
	return &almanacv1.EventChange{Answer: answer, Partition: e.GetPartition(), Position: e.GetPosition()}, nil
}

// move changes the due time and the payload of a pending event.
func (t *topic) move(e *event, to *almanacv1.NewEvent) almanacv1.EventAnswer {
	now := time.Now().UnixMilli()
	switch {
	case e.cancelled:
		return almanacv1.EventAnswer_EVENT_ANSWER_ALREADY_CANCELLED
	case e.GetPosition().GetDueMs() <= now:
		return almanacv1.EventAnswer_EVENT_ANSWER_ALREADY_DUE
	}
	t.remove(e)
	e.Position = &almanacv1.Position{DueMs: max(now+to.GetDelayMs(), to.GetDueMs()), Sequence: t.next}
	e.Payload = to.GetPayload()
	t.next++
	t.insert(e)
	return almanacv1.EventAnswer_EVENT_ANSWER_MOVED
}

// Count implements Events. Buckets start at whole minutes, hours or days in UTC.
func (s eventsServer) Count(
	_ context.Context, r *almanacv1.EventsCountRequest,
) (*almanacv1.EventsCountResponse, error) {
	list, err := s.list(&almanacv1.EventsListRequest{Topic: r.GetTopic(), Filter: r.GetFilter()})
	if err != nil {
		return nil, err
	}
	length := map[almanacv1.EventStep]int64{
		almanacv1.EventStep_EVENT_STEP_MINUTE: 60_000,
		almanacv1.EventStep_EVENT_STEP_HOUR:   3_600_000,
		almanacv1.EventStep_EVENT_STEP_DAY:    86_400_000,
	}[r.GetBy()]
	out := &almanacv1.EventsCountResponse{}
	if length == 0 {
		out.Counts = append(out.Counts, &almanacv1.EventCount{})
	}
	for _, e := range list { // sorted by due time
		start := int64(0)
		if length > 0 {
			start = e.GetPosition().GetDueMs() / length * length
		}
		if n := len(out.Counts); n == 0 || out.Counts[n-1].StartMs != start {
			out.Counts = append(out.Counts, &almanacv1.EventCount{StartMs: start})
		}
		last := out.Counts[len(out.Counts)-1]
		last.Count++
		last.Bytes += e.GetSize()
	}
	return out, nil
}

// CancelWhere implements Events.
func (s eventsServer) CancelWhere(
	r *almanacv1.EventsCancelWhereRequest, stream almanacv1.Events_CancelWhereServer,
) error {
	switch f := r.GetFilter(); {
	case f.GetStates() > almanacv1.EventStates_EVENT_STATES_PENDING:
		return invalid("the filter must select only pending events")
	case !r.GetAll() && f.GetFromMs() == 0 && f.GetToMs() == 0 && f.GetIdPrefix() == "" &&
		len(f.GetOrderingKey())+len(f.GetHeaders()) == 0:
		return invalid("the filter selects all pending events; set the field \"all\" to confirm")
	}
	list, err := s.list(&almanacv1.EventsListRequest{Topic: r.GetTopic(), Filter: r.GetFilter()})
	if err != nil {
		return err
	}
	if !r.GetDryRun() {
		s.mu.Lock()
		for _, e := range list {
			s.topics[r.GetTopic()].cancel(&almanacv1.EventRef{Partition: e.GetPartition(), Handle: e.GetHandle()})
		}
		s.mu.Unlock()
	}
	return stream.Send(&almanacv1.EventsCancelWhereResponse{Cancelled: uint64(len(list))})
}
