package grpcapi

import (
	"context"
	"errors"
	"io"
	"math"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (f *table) Replay(
	_ context.Context, _ string, from events.Mark, r events.Replay, found func([]timeline.Listed, events.Mark) error,
) error {
	f.from, f.replay = from, r
	return found([]timeline.Listed{f.event},
		events.Mark{Topic: 4, Place: timeline.Place{DueMS: 9, Partition: 3, Seq: 8}, EndMS: 77})
}

func TestReplay(t *testing.T) {
	f := &table{event: timeline.Listed{State: timeline.Due}}
	client := serveFuture(t, f)
	req := func(r *almanacv1.EventsReplayRequest) (*almanacv1.EventsReplayResponse, error) {
		stream, err := client.Replay(testContext(t), r)
		if err != nil {
			t.Fatal(err)
		}
		return stream.Recv()
	}
	three := uint32(3)
	r := &almanacv1.EventsReplayRequest{
		Topic: "t", Filter: &almanacv1.EventFilter{IdPrefix: "i"}, Partition: &three,
		Position: &almanacv1.Position{DueMs: 5, Sequence: 6}, Count: 7, Speed: 0.5,
	}
	got, err := req(r)
	if err != nil || len(got.Events) != 1 {
		t.Fatal(got, err)
	}
	if r := f.replay; *r.Partition != 3 || r.IDPrefix != "i" || r.Count != 7 || r.Speed != 0.5 ||
		f.from.Place != (timeline.Place{DueMS: 5, Partition: 3, Seq: 6}) {
		t.Errorf("asked for %+v from %+v", r, f.from)
	}
	r.Token = got.Token
	if _, err = req(r); err != nil ||
		f.from != (events.Mark{Topic: 4, Place: timeline.Place{DueMS: 9, Partition: 3, Seq: 8}, EndMS: 77}) {
		t.Errorf("goes on at %+v, %v", f.from, err)
	}
	for name, r := range map[string]*almanacv1.EventsReplayRequest{
		"no topic": {},
		"states": {Topic: "t",
			Filter: &almanacv1.EventFilter{States: almanacv1.EventStates_EVENT_STATES_PENDING}},
		"empty span":                   {Topic: "t", Filter: &almanacv1.EventFilter{FromMs: 5, ToMs: 5}},
		"position without a partition": {Topic: "t", Position: &almanacv1.Position{DueMs: 5}},
		"negative position":            {Topic: "t", Partition: &three, Position: &almanacv1.Position{DueMs: -5}},
		"negative speed":               {Topic: "t", Speed: -1},
		"no speed":                     {Topic: "t", Speed: math.NaN()},
		"token":                        {Topic: "t", Token: []byte("x")},
		"rate without a group":         {Topic: "t", Rate: 5},
		"follow for a group":           {Topic: "t", Follow: true, Group: "g"},
		"follow at a speed":            {Topic: "t", Follow: true, Speed: 1},
		"follow up to a time":          {Topic: "t", Follow: true, Filter: &almanacv1.EventFilter{ToMs: 5}},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := req(r)
			wantReason(t, err, fault.Invalid)
		})
	}
}

// falls is a topic in which two events fall due at each poll after the first.
type falls struct {
	table
	start chan struct{} // if not nil, the later polls wait until it is closed
}

func (f *falls) Follow(
	ctx context.Context, _ string, from events.Mark, r events.Replay, found func([]timeline.Listed, events.Mark) error,
) (events.Mark, error) {
	round := int(max(from.Place.DueMS, 0)/10 + 1)
	if round > 1 && f.start != nil {
		select {
		case <-f.start:
		case <-ctx.Done():
			return from, ctx.Err()
		}
	}
	var due []timeline.Listed
	for i := range min(2, max(r.Count, 2*round-2)) {
		due = append(due, timeline.Listed{
			State: timeline.Due, Event: timeline.Event{Position: base.Position{DueMS: int64(10*round + i)}},
		})
	}
	next := events.Mark{Topic: 4, Place: timeline.Place{DueMS: int64(10*round + 9)}}
	return next, found(due, next)
}

// A client that follows a topic first receives a resume token. Each event then arrives in its own
// message, with a token that resumes after that event.
func TestFollow(t *testing.T) {
	f := &falls{start: make(chan struct{})}
	s := New(with(&routes{}, Options{Node: node{}, Timeline: f}))
	client := almanacv1.NewEventsClient(dial(t, s))
	stream, err := client.Replay(testContext(t), &almanacv1.EventsReplayRequest{Topic: "t", Follow: true})
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []struct{ due, next int64 }{{0, 19}, {20, 21}, {21, 29}, {30, 31}, {31, 39}} {
		piece, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		next, err := markOf(piece.Token)
		if err != nil || next.Place.DueMS != want.next || len(piece.Events) > 1 ||
			(len(piece.Events) == 1) != (want.due > 0) || want.due > 0 && piece.Events[0].Position.DueMs != want.due {
			t.Fatalf("got %v, which goes on at %+v, %v; want %+v", piece, next, err, want)
		}
		if want.due == 0 {
			close(f.start)
		}
	}
	s.Stop() // ends it at once
	for err == nil {
		_, err = stream.Recv()
	}
	wantReason(t, err, fault.Stopped)
}

// A client that sets a count receives no more than that number of events.
func TestFollowStopsAtCount(t *testing.T) {
	stream, err := serveFuture(t, &falls{}).
		Replay(testContext(t), &almanacv1.EventsReplayRequest{Topic: "t", Follow: true, Count: 2})
	if err != nil {
		t.Fatal(err)
	}
	n := 0
	for {
		piece, err := stream.Recv()
		if err != nil {
			if n != 2 || !errors.Is(err, io.EOF) {
				t.Errorf("%d events, then %v", n, err)
			}
			return
		}
		n += len(piece.Events)
	}
}
