package node

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// By default, gRPC clients accept messages of up to 4 MiB. Every key and event that fits into such
// a message must reach them, whatever else the response contains.
func TestResponsesFitDefaultGRPCLimit(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.Memory = 1 << 30 // for large chunks
	n := start(t, o)
	c, conn := connect(t, n), rawConnection(t, n.Address())
	if _, err := c.Events.CreateTopic(poll.Context(t, 20*time.Second), "t",
		client.TopicOptions{Partitions: 2}); err != nil {
		t.Fatal(err)
	}
	const size = 4<<20 - 1<<10
	for i, size := range []int{200 << 10, size, size} {
		put(t, c, string(rune('a'+i)), strings.Repeat("x", size))
		e := client.NewEvent{Payload: make([]byte, size), Due: time.Now().Add(time.Hour)}
		if _, err := c.Events.Publish(poll.Context(t, 20*time.Second), "t", e); err != nil {
			t.Fatal(err)
		}
	}
	scan, err := almanacv1.NewKVClient(conn).
		Scan(poll.Context(t, 20*time.Second), &almanacv1.ScanRequest{ChunkBytes: 4 << 20})
	if err != nil {
		t.Fatal(err)
	}
	keys := 0
	for err == nil {
		var chunk *almanacv1.ScanResponse
		chunk, err = scan.Recv()
		keys += len(chunk.GetKvs())
	}
	if keys != 3 || !errors.Is(err, io.EOF) {
		t.Errorf("a scan returned %d of 3 keys, then %v", keys, err)
	}
	list, err := almanacv1.NewEventsClient(conn).
		List(poll.Context(t, 20*time.Second), &almanacv1.EventsListRequest{Topic: "t"})
	if err != nil {
		t.Fatal(err)
	}
	events := 0
	for err == nil {
		var piece *almanacv1.EventsListResponse
		piece, err = list.Recv()
		events += len(piece.GetEvents())
	}
	if events != 3 || !errors.Is(err, io.EOF) {
		t.Errorf("a list returned %d of 3 events, then %v", events, err)
	}
}

// An event above the client's message size limit fails one stream. The server then knows the limit,
// and delivery of other events continues.
func TestOversizedEventDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.LargeEventDelay = time.Hour // otherwise a slow client would seem to accept the event
	n := start(t, o)
	c := connect(t, n)
	ctx := poll.Context(t, 60*time.Second)
	if _, err := c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	for _, size := range []int{4 << 20, 1, 4 << 20, 1} {
		if _, err := c.Events.Publish(ctx, "t", client.NewEvent{Payload: make([]byte, size)}); err != nil {
			t.Fatal(err)
		}
	}
	const group = "g"
	events, ends := almanacv1.NewEventsClient(rawConnection(t, n.Address())), 0
	for small := 0; small < 2; {
		err := takeEvents(ctx, events, group, func(d *almanacv1.Delivery) bool {
			if int(d.Attempt) > ends+1 { // each stream that ended may have had it
				t.Errorf("a small event came in attempt %d", d.Attempt)
			}
			small++
			return small < 2
		})
		if ends++; err != nil && grpcstatus.Code(err) != codes.ResourceExhausted || ends > 10 {
			t.Fatal(err)
		}
	}
	if ends != 2 {
		t.Fatalf("two large events ended %d streams, not one", ends-1)
	}
	// Another member that takes more gets them. It need not say so, and may break off its streams
	// once it has acked.
	taker := almanacv1.NewEventsClient(rawConnection(t, n.Address(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(8<<20))))
	for large := 0; large < 2; {
		if err := takeEvents(ctx, taker, group, func(d *almanacv1.Delivery) bool {
			if len(d.Payload) != 4<<20 {
				t.Errorf("an event of %d bytes came again", len(d.Payload))
			}
			large++ // the second may come before the first is known to be acked
			return false
		}); err != nil {
			t.Fatal(err)
		}
	}
}

// takeEvents acks what a member of a group gets until take returns false.
func takeEvents(
	ctx context.Context, events almanacv1.EventsClient, group string, take func(*almanacv1.Delivery) bool,
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s, err := events.Subscribe(ctx)
	if err != nil {
		return err
	}
	policy := &almanacv1.GroupPolicy{
		BackoffMs: new(int64(100)), BackoffMaxMs: new(int64(100)), MaxAttempts: new(uint32(1000)),
		MaxDeliveries: new(uint32(1000)),
	}
	open := &almanacv1.SubscribeOpen{Topic: "t", Group: group, Credits: 10, Policy: policy}
	if err := s.Send(&almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Open{Open: open}}); err != nil {
		return err
	}
	more, acked, answered := true, uint64(0), 0
	for more || answered < int(acked) {
		m, err := s.Recv()
		if err != nil {
			return err
		}
		answered += len(m.GetAckResults().GetResults())
		for _, d := range m.GetDeliveries().GetEvents() {
			more = take(d) && more
			acked++
			ack := &almanacv1.Ack{
				AckId: acked, Partition: d.Partition, Positions: []*almanacv1.Position{d.Position},
				Generation: d.Generation,
			}
			if err := s.Send(&almanacv1.SubscribeRequest{
				Request: &almanacv1.SubscribeRequest_Acks{Acks: &almanacv1.SubscribeAcks{Acks: []*almanacv1.Ack{ack}}},
			}); err != nil {
				return err
			}
		}
	}
	return nil
}

// A client that declares its receive limit gets an error that explains what to change, and other
// calls on the same stream continue.
func TestOversizedResponseFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	c := connect(t, n)
	put(t, c, "large", strings.Repeat("x", 5<<20))
	put(t, c, "small", "x")
	kv := almanacv1.NewKVClient(rawConnection(t, n.Address()))
	ctx := metadata.AppendToOutgoingContext(poll.Context(t, 20*time.Second), "almanac-max-receive-bytes", "4194304")
	_, err := kv.Get(ctx, &almanacv1.GetRequest{Key: []byte("large")})
	if s := grpcstatus.Convert(err); s.Code() != codes.ResourceExhausted || len(s.Details()) != 1 ||
		!strings.Contains(s.Details()[0].(*almanacv1.ErrorDetail).Remedy, "maximum size of a received message") {
		t.Errorf("a get of 5 MiB: %v", err)
	}
	s, err := kv.Stream(ctx)
	if err != nil {
		t.Fatal(err)
	}
	var calls []*almanacv1.StreamCall
	for i, key := range []string{"large", "small"} {
		calls = append(calls, &almanacv1.StreamCall{
			Id: uint64(i), Request: &almanacv1.StreamCall_Get{Get: &almanacv1.GetRequest{Key: []byte(key)}},
		})
	}
	if err := s.Send(&almanacv1.StreamRequest{Calls: calls}); err != nil {
		t.Fatal(err)
	}
	for got := 0; got < 2; {
		m, err := s.Recv()
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range m.Replies {
			got++
			if r.Id == 0 && r.GetError().GetDetail().GetReason() != "too_large" ||
				r.Id == 1 && !bytes.Equal(r.GetGet().GetKv().GetValue(), []byte("x")) {
				t.Errorf("call %d: %.200v", r.Id, r)
			}
		}
	}
}
