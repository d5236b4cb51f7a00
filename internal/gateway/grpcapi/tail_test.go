package grpcapi

import (
	"context"
	"fmt"
	"io"
	"sync"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// ticks is a topic in which a test has events fall due, one each millisecond from firstMS on.
type ticks struct {
	table
	steps chan struct{} // if set, a look from a mark waits until it may go on

	mu    sync.Mutex
	due   []timeline.Listed
	looks int // from a mark
}

// firstMS is the oracle's time when a test begins.
var firstMS = node{}.OracleTime()

// fall has an event fall due.
func (f *ticks) fall(e timeline.Event) {
	f.mu.Lock()
	defer f.mu.Unlock()
	e.Position.DueMS = firstMS + int64(len(f.due))
	f.due = append(f.due, timeline.Listed{State: timeline.Due, Partition: base.Partition(len(f.due) % 2), Event: e})
}

func (f *ticks) Follow(
	ctx context.Context, _ string, from events.Mark, r events.Replay, found func([]timeline.Listed, events.Mark) error,
) (events.Mark, error) {
	if from.Topic != 0 && f.steps != nil {
		select {
		case <-ctx.Done():
			return from, ctx.Err()
		case <-f.steps:
		}
	}
	f.mu.Lock()
	due, now := f.due, firstMS+int64(len(f.due))
	if from.Topic != 0 {
		f.looks++
	}
	f.mu.Unlock()
	if from.Place == (timeline.Place{}) {
		from.Place.DueMS = now
	}
	next := events.Mark{Topic: 4, Place: timeline.Place{DueMS: max(now, from.Place.DueMS)}}
	return next, found(due[min(len(due), int(from.Place.DueMS-firstMS)):], next)
}

// follow has a client follow the topic, and returns once it does.
func (f *ticks) follow(
	t *testing.T, client almanacv1.EventsClient, r *almanacv1.EventsReplayRequest,
) almanacv1.Events_ReplayClient {
	t.Helper()
	r.Topic, r.Follow = "t", true
	stream, err := client.Replay(testContext(t), r)
	if err == nil {
		_, err = stream.Recv()
	}
	if err != nil {
		t.Fatal(err)
	}
	return stream
}

func wantEvent(t *testing.T, stream almanacv1.Events_ReplayClient, id string) {
	t.Helper()
	for {
		switch piece, err := stream.Recv(); {
		case err != nil:
			t.Fatal(err)
		case len(piece.Events) == 0:
		case piece.Events[0].MessageId != id:
			t.Fatalf("got event %s, want %s", piece.Events[0].MessageId, id)
		default:
			return
		}
	}
}

// One poll serves all clients that follow a topic.
func TestFollowSharesPollsBetweenClients(t *testing.T) {
	f := &ticks{steps: make(chan struct{})}
	client := serveFuture(t, f)
	partition := uint32(0)
	// it waits
	f.follow(t, client, &almanacv1.EventsReplayRequest{
		Partition: &partition, Position: &almanacv1.Position{DueMs: firstMS + 1e6},
	})
	var all []almanacv1.Events_ReplayClient
	for range 20 {
		all = append(all, f.follow(t, client, &almanacv1.EventsReplayRequest{}))
	}
	const looks = 4
	for n := range looks {
		f.fall(timeline.Event{MessageID: fmt.Sprint(n)})
		f.steps <- struct{}{}
		for _, stream := range all {
			wantEvent(t, stream, fmt.Sprint(n))
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.looks != looks {
		t.Errorf("%d looks found %d events", f.looks, looks)
	}
}

// Each client receives only the events of the shared polls that match its request.
func TestFollowFiltersPerClient(t *testing.T) {
	f := &ticks{}
	client := serveFuture(t, f)
	one := uint32(1)
	some := map[string]almanacv1.Events_ReplayClient{
		"1": f.follow(t, client, &almanacv1.EventsReplayRequest{Partition: &one}),
		"2": f.follow(t, client, &almanacv1.EventsReplayRequest{Filter: &almanacv1.EventFilter{IdPrefix: "2"}}),
		"3": f.follow(t, client, &almanacv1.EventsReplayRequest{Filter: &almanacv1.EventFilter{FromMs: firstMS + 3}}),
		"0": f.follow(t, client, &almanacv1.EventsReplayRequest{Count: 1}),
	}
	for n := range 4 {
		f.fall(timeline.Event{MessageID: fmt.Sprint(n)})
	}
	for id, stream := range some {
		wantEvent(t, stream, id)
	}
	if _, err := some["0"].Recv(); err != io.EOF {
		t.Errorf("after the only event that it wants, a client gets %v", err)
	}
}

// A client that stops reading for a while does not delay the others, and later receives all events.
func TestFollowSlowClientDelaysNoOthers(t *testing.T) {
	f := &ticks{}
	client := serveFuture(t, f)
	slow, quick := f.follow(t, client, &almanacv1.EventsReplayRequest{}), f.follow(t, client,
		&almanacv1.EventsReplayRequest{})
	large := make([]byte, 1<<20) // fills the window of a stream
	for n := range 5 {
		f.fall(timeline.Event{MessageID: fmt.Sprint(n), Payload: large})
		wantEvent(t, quick, fmt.Sprint(n))
	}
	for n := range 5 {
		wantEvent(t, slow, fmt.Sprint(n))
	}
}

// When a poll fails, all clients that follow the topic receive the error, and later clients start a
// new tail.
func TestFollowReportsFailureToAllClients(t *testing.T) {
	f := &ends{ticks: ticks{steps: make(chan struct{})}}
	client := serveFuture(t, f)
	for range 2 {
		all := []almanacv1.Events_ReplayClient{
			f.follow(t, client, &almanacv1.EventsReplayRequest{}),
			f.follow(t, client, &almanacv1.EventsReplayRequest{}),
		}
		f.steps <- struct{}{}
		for _, stream := range all {
			_, err := stream.Recv()
			wantReason(t, err, fault.NotFound)
		}
	}
}

// ends is a topic that cannot be followed for long.
type ends struct{ ticks }

func (f *ends) Follow(
	ctx context.Context, topic string, from events.Mark, r events.Replay,
	found func([]timeline.Listed, events.Mark) error,
) (events.Mark, error) {
	next, err := f.ticks.Follow(ctx, topic, from, r, found)
	if err == nil && from.Topic != 0 {
		err = fault.New(fault.NotFound, "the topic is gone")
	}
	return next, err
}
