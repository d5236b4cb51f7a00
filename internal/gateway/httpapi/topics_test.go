package httpapi

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// falls is an Events service in which two events fall due. Then the node stops.
type falls struct {
	almanacv1.UnimplementedEventsServer
	asked     *almanacv1.EventsReplayRequest
	published *almanacv1.NewEvent
	received  *almanacv1.ReceiveRequest
	settled   *almanacv1.UpdateDeliveriesRequest
}

func (f *falls) Replay(
	r *almanacv1.EventsReplayRequest, to grpc.ServerStreamingServer[almanacv1.EventsReplayResponse],
) error {
	f.asked = r
	at := &almanacv1.Position{DueMs: 5, Sequence: 6}
	for _, piece := range []*almanacv1.EventsReplayResponse{
		{Token: []byte{0}},
		{Token: []byte{1}, Events: []*almanacv1.StoredEvent{
			{Partition: 2, Position: at, MessageId: "m", OrderingKey: []byte("k"), Payload: []byte("<p>")},
		}},
		{Token: []byte{2}, Events: []*almanacv1.StoredEvent{
			{Position: at, OrderingKey: []byte{0xff}, Payload: []byte{0xff},
				Headers: []*almanacv1.Header{{Name: "a", Value: []byte("v")}, {Name: "b", Value: []byte{0xff}}}},
		}},
	} {
		if err := to.Send(piece); err != nil {
			return err
		}
	}
	return toStatus(to.Context(), fault.New(fault.Stopped, "the node is shutting down"))
}

func TestTail(t *testing.T) {
	f := &falls{}
	s := newServer(&store{}, Options{Streams: 1})
	almanacv1.RegisterEventsServer(s, f)
	first := `{"id":"AQ","partition":2,"position":"5-6","due_ms":5,"message_id":"m","key":"k","payload":"<p>"}` + "\n"
	second :=
		`{"id":"Ag","partition":0,"position":"5-6","due_ms":5,"key_base64":"/w==","headers":{"a":"v"},"headers_base64":{"b":"/w=="},"payload_base64":"/w=="}` + "\n"
	last := `{"error":"the node is shutting down","reason":"stopped","remedy":""}` + "\n"
	if a := do(t, s, "GET", "/v1/topics/a%2Fb/tail?key=k&id_prefix=i&from_ms=3&count=2",
		""); a.body != first+second+last || a.Header.Get("Content-Type") != linesType {
		t.Errorf("%v\n%s", a.Header, a.body)
	}
	if want := (&almanacv1.EventsReplayRequest{
		Topic: "a/b", Follow: true, Count: 2,
		Filter: &almanacv1.EventFilter{FromMs: 3, OrderingKey: []byte("k"), IdPrefix: "i"},
	}); !proto.Equal(f.asked, want) {
		t.Errorf("it asks for %v, want %v", f.asked, want)
	}
	// A browser goes on where it was.
	a := do(t, s, "GET", "/v1/topics/t/tail?after=AQ", "", "Accept: text/event-stream", "Last-Event-ID: Ag")
	if want := "id: AA\n\nid: AQ\ndata: " + first + "\nid: Ag\ndata: " + second + "\nevent: error\ndata: " +
		last + "\n"; a.body != want {
		t.Errorf("%s, want\n%s", a.body, want)
	}
	if string(f.asked.Token) != "\x02" {
		t.Errorf("it goes on behind %x", f.asked.Token)
	}
	do(t, s, "GET", "/v1/topics/t/tail", "", "Last-Event-ID: ü").
		wants(t, 400, "the header Last-Event-ID has the invalid value")
	do(t, s, "GET", "/v1/topics/t/tail?after=%zz", "").wants(t, 400, "percent-encoded")
	do(t, s, "POST", "/v1/topics/t/tail", "").wants(t, 405, "use GET")
	for _, path := range []string{"", "t", "t/", "/tail", "t/tail/", "t/else"} {
		do(t, s, "GET", "/v1/topics/"+path, "").wants(t, 404, "/v1/topics/TOPIC/")
	}
	if !strings.Contains(a.Header.Get("Cache-Control"), "no-store") {
		t.Errorf("headers %v", a.Header)
	}
}

// Publish refuses events of topics called bad.
func (f *falls) Publish(_ context.Context, r *almanacv1.PublishRequest) (*almanacv1.PublishResponse, error) {
	f.published = r.Events[0]
	if r.Topic == "bad" {
		why := &almanacv1.Error{
			Code: int32(codes.ResourceExhausted), Message: "the topic is full",
			Detail: &almanacv1.ErrorDetail{Reason: "quota_exceeded", Remedy: "wait"},
		}
		return &almanacv1.PublishResponse{Results: []*almanacv1.Published{{Error: why}}}, nil
	}
	return &almanacv1.PublishResponse{
		Results: []*almanacv1.Published{
			{Partition: 2, Position: &almanacv1.Position{DueMs: 5, Sequence: 6},
				Outcome: almanacv1.PublishOutcome_PUBLISH_OUTCOME_PUBLISHED},
		},
	}, nil
}

func TestPublish(t *testing.T) {
	f := &falls{}
	s := newServer(&store{}, Options{})
	almanacv1.RegisterEventsServer(s, f)
	do(t, s, "POST", "/v1/topics/t/events?in=1h30m&id=i&key=%ff&replace=true",
		"\xffp").wants(t, 200, `{"outcome":"published","partition":2,"position":"5-6","due_ms":5}`+"\n")
	if want := (&almanacv1.NewEvent{
		Payload: []byte("\xffp"), DelayMs: 5_400_000, MessageId: "i", OrderingKey: []byte{0xff}, Replace: true,
	}); !proto.Equal(f.published, want) {
		t.Errorf("published %v, want %v", f.published, want)
	}
	for in, due := range map[string]*almanacv1.NewEvent{
		"in=3d": {DelayMs: 3 * 86_400_000}, "at=1796000000000": {DueMs: 1_796_000_000_000},
		"at=2026-11-29T09:00:00%2B01:00": {DueMs: 1_795_939_200_000},
	} {
		do(t, s, "POST", "/v1/topics/t/events?"+in, "").wants(t, 200, "published")
		if f.published.DelayMs != due.DelayMs || f.published.DueMs != due.DueMs {
			t.Errorf("%s: published %v", in, f.published)
		}
	}
	do(t, s, "POST", "/v1/topics/t/events?id=i&unique=unfinished", "").wants(t, 200, "published")
	if !f.published.UniqueWhileUnfinished {
		t.Errorf("unique=unfinished has published %v", f.published)
	}
	do(t, s, "POST", "/v1/topics/bad/events", "").
		wants(t, 429, `{"error":"the topic is full","reason":"quota_exceeded","remedy":"wait"}`)
	do(t, s, "GET", "/v1/topics/t/events", "").wants(t, 405, "use POST")
	do(t, s, "POST", "/v1/topics/%ff/events", "").wants(t, 404, "/v1/topics/TOPIC/")
	for _, bad := range []string{"in=-1h", "in=soon", "in=-3d", "at=tomorrow", "id=%ff", "replace=x", "unique=yes", "else=1"} {
		do(t, s, "POST", "/v1/topics/t/events?"+bad, "").wants(t, 400, "invalid_argument")
	}
}

// Receive delivers one event to each group.
func (f *falls) Receive(_ context.Context, r *almanacv1.ReceiveRequest) (*almanacv1.ReceiveResponse, error) {
	f.received = r
	return &almanacv1.ReceiveResponse{
		Events: []*almanacv1.Delivery{
			{Id: "x1", Position: &almanacv1.Position{DueMs: 5}, Payload: []byte{0xff}, Attempt: 2, DeadlineMs: 30_000},
		},
	}, nil
}

const acks, nacks = almanacv1.DeliveryAction_DELIVERY_ACTION_ACK, almanacv1.DeliveryAction_DELIVERY_ACTION_NACK

// UpdateDeliveries knows the delivery x1 alone.
func (f *falls) UpdateDeliveries(
	_ context.Context, r *almanacv1.UpdateDeliveriesRequest,
) (*almanacv1.UpdateDeliveriesResponse, error) {
	f.settled = r
	out := &almanacv1.UpdateDeliveriesResponse{}
	for _, s := range r.Updates {
		one := &almanacv1.Settled{Outcome: almanacv1.AckOutcome_ACK_OUTCOME_DONE}
		if s.Id != "x1" {
			one = &almanacv1.Settled{
				Error: &almanacv1.Error{
					Code: int32(codes.InvalidArgument), Message: "no such id",
					Detail: &almanacv1.ErrorDetail{Reason: "invalid_argument"},
				},
			}
		}
		out.Results = append(out.Results, one)
	}
	return out, nil
}

func TestGroups(t *testing.T) {
	f := &falls{}
	s := newServer(&store{}, Options{Streams: 1})
	almanacv1.RegisterEventsServer(s, f)
	do(t, s, "GET", "/v1/topics/t/groups/g%2F/events?max=10&wait=1m", "").
		wants(t, 200,
			`{"id":"x1","partition":0,"position":"5-0","due_ms":5,"payload_base64":"/w==","attempt":2,"deadline_ms":30000}`+"\n")
	if want := (&almanacv1.ReceiveRequest{Topic: "t", Group: "g/", Max: 10, WaitMs: new(int64(60_000))}); !proto.Equal(
		f.received, want) {
		t.Errorf("it asks for %v, want %v", f.received, want)
	}
	// An invalid item costs only itself, and its answer names it.
	lines := `{"id":"x1"}` + "\n\n" + `{"id":3}` + "\n" + `{"id":"x1","error":"no","delay_ms":5}` +
		"\n" + `{"id":"x1","dely_ms":5}` + "\n" + `{"id":"x1","id":"x1"}` + "\n7\n" + `{"id":"y"}`
	a := do(t, s, "POST", "/v1/topics/t/groups/g/acks", lines)
	for i, want := range []string{
		`{"line":1,"id":"x1","outcome":"done"}`, `{"line":3,"error":"line 3 is not a valid ack`,
		`{"line":4,"id":"x1","outcome":"done"}`,
		`{"line":5,"error":"line 5 is not a valid ack`, `{"line":6,"error":"line 6 is not a valid ack`,
		`{"line":7,"error":"line 7 is not a valid ack`, `{"line":8,"error":"no such id","reason":"invalid_argument"`,
	} {
		if got := strings.Split(a.body, "\n"); i >= len(got) || !strings.HasPrefix(got[i], want) {
			t.Errorf("line %d of the answer is not %s:\n%s", i, want, a.body)
		}
	}
	want := &almanacv1.UpdateDeliveriesRequest{
		Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{
			{Id: "x1", Action: acks}, {Id: "x1", Action: nacks, Error: "no", DurationMs: 5}, {Id: "y", Action: acks},
		},
	}
	if !proto.Equal(f.settled, want) {
		t.Errorf("it settles %v, want %v", f.settled, want)
	}
	do(t, s, "GET", "/v1/topics/t/groups/g/events?wait=x", "").wants(t, 400, "use a duration")
	do(t, s, "GET", "/v1/topics/t/groups/%ff/events", "").wants(t, 404, "groups/GROUP")
	do(t, s, "GET", "/v1/topics/t/groups/g/acks", "").wants(t, 405, "use POST")
	do(t, newServer(&store{}, Options{}), "GET", "/v1/topics/t/groups/g/events", "").wants(t, 429, "0 streams are open")
}
