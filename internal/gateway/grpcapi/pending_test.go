package grpcapi

import (
	"context"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// table is a Future with one event that every question is about.
type table struct {
	Timeline
	event  timeline.Listed
	ref    events.Ref      // the last one asked for
	from   events.Mark     // of the last list
	list   timeline.List   // the last one asked for
	replay events.Replay   // the last one asked for
	move   timeline.Move   // the last one asked for
	count  timeline.Count  // the last one asked for
	steps  []timeline.Step // the answer to it
}

func (f *table) Cancel(_ context.Context, _ base.RequestID, _ string, refs []events.Ref) ([]events.Changed, error) {
	f.ref = refs[len(refs)-1]
	return []events.Changed{
		{Partition: 3, Changed: timeline.Changed{Result: timeline.ResultWithdrawn, Position: f.event.Position}},
		{Changed: timeline.Changed{Result: timeline.ResultNotFound}},
	}, nil
}

func (f *table) CancelWhere(
	_ context.Context, _ string, from events.Mark, filter timeline.Filter, dry bool,
	progress func(events.Cancels, events.Mark) error,
) error {
	f.from, f.list.Filter = from, filter
	return progress(events.Cancels{Cancelled: 5, Withdrawn: 1, HandedOut: 2},
		events.Mark{Topic: 4, Place: timeline.EndOfList})
}

func (f *table) Count(_ context.Context, _ string, c *timeline.Count) ([]timeline.Step, error) {
	f.count = *c
	return f.steps, nil
}

func (f *table) Move(
	_ context.Context, _ base.RequestID, _ string, ref *events.Ref, m timeline.Move,
) (events.Changed, error) {
	f.ref, f.move = *ref, m
	return events.Changed{
		Partition: 3, Changed: timeline.Changed{Result: timeline.ResultMoved, Position: f.event.Position},
	}, nil
}

func (f *table) Find(_ context.Context, _ string, ref *events.Ref) (*events.Found, error) {
	if f.ref = *ref; ref.MessageID == "gone" {
		return nil, nil
	}
	found := timeline.Found{
		Listed: f.event, Groups: []timeline.GroupState{
			{Group: 2, DeliveryState: timeline.Acked}, {Group: 1, DeliveryState: timeline.Unsettled}, {Group: 3},
			{Group: 4, DeliveryState: timeline.Retried, Failures: 2, NextMS: 50},
		},
	}
	return &events.Found{
		Found: found, Names: map[base.GroupID]string{1: "a", 2: "b", 4: "c"},
		Flights: []wire.Flight{{Group: 1, SinceMS: 20, UntilMS: 30}, {Group: 2, SinceMS: 20}},
	}, nil
}

func (f *table) List(
	_ context.Context, _ string, _ *base.Partition, from events.Mark, l timeline.List,
	found func([]timeline.Listed, events.Mark) error,
) error {
	f.from, f.list = from, l
	return found([]timeline.Listed{f.event},
		events.Mark{Topic: 4, Place: timeline.Place{DueMS: 9, Partition: 3, Seq: 8}})
}

func serveFuture(t *testing.T, f Timeline) almanacv1.EventsClient {
	return almanacv1.NewEventsClient(dial(t, New(with(&routes{}, Options{Node: node{}, Timeline: f}))))
}

func TestGetEvent(t *testing.T) {
	f := &table{event: timeline.Listed{Partition: 3, Size: 50, State: timeline.Pending, Event: timeline.Event{
		Position: base.Position{DueMS: 9, Seq: 7}, Handle: base.Position{DueMS: 8, Seq: 5}, MessageID: "m",
		OrderingKey: []byte("k"),
		Headers:     []timeline.Header{{Name: "h", Value: []byte("v")}}, Payload: []byte("p"),
	}}}
	client := serveFuture(t, f)
	got, err := client.Get(testContext(t),
		&almanacv1.EventsGetRequest{Topic: "t", Event: &almanacv1.EventRef{MessageId: "m", OrderingKey: []byte("k")}})
	if err != nil {
		t.Fatal(err)
	}
	e := got.Event
	if e.Partition != 3 || e.Position.Sequence != 7 || e.Handle.Sequence != 5 ||
		e.State != almanacv1.EventState_EVENT_STATE_PENDING ||
		e.MessageId != "m" || string(e.OrderingKey) != "k" || e.Headers[0].Name != "h" || string(e.Payload) != "p" ||
		e.Size != 50 {
		t.Errorf("got %v", e)
	}
	// The group without a name was deleted. The one that acked the event did so before the orderer
	// was asked.
	want := []*almanacv1.EventGroup{
		{Group: "a", Standing: almanacv1.EventStanding_EVENT_STANDING_IN_FLIGHT, SinceMs: 20, UntilMs: 30},
		{Group: "b", Standing: almanacv1.EventStanding_EVENT_STANDING_ACKED},
		{Group: "c", Standing: almanacv1.EventStanding_EVENT_STANDING_RETRYING, Failures: 2, NextMs: 50},
	}
	if !slices.EqualFunc(got.Groups, want, func(a, b *almanacv1.EventGroup) bool { return proto.Equal(a, b) }) {
		t.Errorf("got %v", got.Groups)
	}
	for name, c := range map[string]struct {
		ref  *almanacv1.EventRef
		want fault.Kind
	}{
		"nothing": {nil, fault.Invalid},
		"both":    {&almanacv1.EventRef{MessageId: "m", Handle: &almanacv1.Position{}}, fault.Invalid},
		"key with a handle": {&almanacv1.EventRef{OrderingKey: []byte("k"), Handle: &almanacv1.Position{}},
			fault.Invalid},
		"partition with id":   {&almanacv1.EventRef{MessageId: "m", Partition: 1}, fault.Invalid},
		"negative due time":   {&almanacv1.EventRef{Handle: &almanacv1.Position{DueMs: -1}}, fault.Invalid},
		"what does not exist": {&almanacv1.EventRef{MessageId: "gone"}, fault.NotFound},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := client.Get(testContext(t), &almanacv1.EventsGetRequest{Topic: "t", Event: c.ref})
			wantReason(t, err, c.want)
		})
	}
}

func TestListEvents(t *testing.T) {
	f := &table{event: timeline.Listed{State: timeline.Due, Event: timeline.Event{Flags: timeline.FlagCancelled}}}
	client := serveFuture(t, f)
	req := func(r *almanacv1.EventsListRequest) (*almanacv1.EventsListResponse, error) {
		stream, err := client.List(testContext(t), r)
		if err != nil {
			t.Fatal(err)
		}
		return stream.Recv()
	}
	filter := &almanacv1.EventFilter{
		States: almanacv1.EventStates_EVENT_STATES_ALL, FromMs: 1, ToMs: 2, IdPrefix: "i", OrderingKey: []byte("k"),
		Headers: []*almanacv1.Header{{Name: "h"}},
	}
	got, err := req(&almanacv1.EventsListRequest{Topic: "t", Filter: filter, Limit: 7})
	if err != nil || len(got.Events) != 1 || got.Events[0].State != almanacv1.EventState_EVENT_STATE_CANCELLED {
		t.Fatal(got, err)
	}
	if l := f.list; l.States != timeline.Pending|timeline.Due|timeline.Cancelled || l.FromMS != 1 ||
		l.ToMS != 2 || l.IDPrefix != "i" || string(l.OrderingKey) != "k" || len(l.Headers) != 1 || l.Events != 7 {
		t.Errorf("asked for %+v", l)
	}
	if _, err = req(&almanacv1.EventsListRequest{Topic: "t", Token: got.Token}); err != nil || f.from.Topic != 4 ||
		f.from.Place != (timeline.Place{DueMS: 9, Partition: 3, Seq: 8}) || f.list.States != timeline.Pending {
		t.Errorf("goes on at %+v with %+v, %v", f.from, f.list, err)
	}
	for name, r := range map[string]*almanacv1.EventsListRequest{
		"no topic":         {},
		"token":            {Topic: "t", Token: slices.Repeat([]byte{0xff}, 9)},
		"states":           {Topic: "t", Filter: &almanacv1.EventFilter{States: 9}},
		"negative time":    {Topic: "t", Filter: &almanacv1.EventFilter{FromMs: -1}},
		"end before begin": {Topic: "t", Filter: &almanacv1.EventFilter{FromMs: 5, ToMs: 5}},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := req(r)
			wantReason(t, err, fault.Invalid)
		})
	}
}

func TestCancelAndReschedule(t *testing.T) {
	f := &table{event: timeline.Listed{Event: timeline.Event{Position: base.Position{DueMS: 9, Seq: 7}}}}
	client, ctx := serveFuture(t, f), testContext(t)
	refs := []*almanacv1.EventRef{{MessageId: "a"}, {Partition: 2, Handle: &almanacv1.Position{DueMs: 5, Sequence: 6}}}
	got, err := client.Cancel(ctx, &almanacv1.EventsCancelRequest{Topic: "t", Events: refs})
	if err != nil || len(got.Results) != 2 || got.Results[0].Answer != almanacv1.EventAnswer_EVENT_ANSWER_WITHDRAWN ||
		got.Results[0].Position.Sequence != 7 ||
		got.Results[1].Answer != almanacv1.EventAnswer_EVENT_ANSWER_NOT_FOUND || got.Results[1].Position != nil {
		t.Errorf("%v, %v", got, err)
	}
	if f.ref.Partition != 2 || f.ref.Position != (base.Position{DueMS: 5, Seq: 6}) {
		t.Errorf("asked for %+v", f.ref)
	}
	for payload, replace := range map[string]bool{"": true, "p": true, "none": false} {
		r := &almanacv1.EventsRescheduleRequest{Topic: "t", Event: refs[0], DelayMs: 5}
		if replace {
			r.Payload = []byte(payload)
		}
		if moved, err := client.Reschedule(ctx, r); err != nil ||
			moved.Result.Answer != almanacv1.EventAnswer_EVENT_ANSWER_MOVED || f.move.DelayMS != 5 ||
			f.move.Replace != replace {
			t.Errorf("%v, %v with %+v", moved, err, f.move)
		}
	}
	for name, c := range map[string]struct {
		ask  func() error
		want fault.Kind
	}{
		"cancel without a topic": {func() error {
			_, err := client.Cancel(ctx, &almanacv1.EventsCancelRequest{Events: refs})
			return err
		}, fault.Invalid},
		"cancel of nothing named": {func() error {
			_, err := client.Cancel(ctx, &almanacv1.EventsCancelRequest{Topic: "t", Events: []*almanacv1.EventRef{{}}})
			return err
		}, fault.Invalid},
		"cancel of too many": {func() error {
			_, err := client.Cancel(ctx, &almanacv1.EventsCancelRequest{Topic: "t", Events: slices.Repeat(refs, 5001)})
			return err
		}, fault.TooLarge},
		"move before 1970": {func() error {
			_, err := client.Reschedule(ctx, &almanacv1.EventsRescheduleRequest{Topic: "t", Event: refs[0], DueMs: -1})
			return err
		}, fault.Invalid},
		"move beyond the limit": {func() error {
			_, err := client.Reschedule(ctx,
				&almanacv1.EventsRescheduleRequest{Topic: "t", Event: refs[0], DueMs: 1 << 60})
			return err
		}, fault.Invalid},
		"huge payload": {func() error {
			_, err := client.Reschedule(ctx,
				&almanacv1.EventsRescheduleRequest{Topic: "t", Event: refs[0], Payload: make([]byte, 4<<20+1)})
			return err
		}, fault.TooLarge},
	} {
		t.Run(name, func(t *testing.T) { wantReason(t, c.ask(), c.want) })
	}
}

func TestCancelWhere(t *testing.T) {
	f := new(table)
	client := serveFuture(t, f)
	req := func(r *almanacv1.EventsCancelWhereRequest) (*almanacv1.EventsCancelWhereResponse, error) {
		stream, err := client.CancelWhere(testContext(t), r)
		if err != nil {
			t.Fatal(err)
		}
		return stream.Recv()
	}
	got, err := req(&almanacv1.EventsCancelWhereRequest{Topic: "t", Filter: &almanacv1.EventFilter{IdPrefix: "i"}})
	if err != nil || got.Cancelled != 5 || got.Withdrawn != 1 || got.HandedOut != 2 || len(got.Token) != 0 ||
		f.list.IDPrefix != "i" {
		t.Errorf("%v, %v with %+v", got, err, f.list)
	}
	if _, err := req(&almanacv1.EventsCancelWhereRequest{Topic: "t", All: true}); err != nil {
		t.Error(err)
	}
	for name, r := range map[string]*almanacv1.EventsCancelWhereRequest{
		"everything, unsaid": {Topic: "t"},
		"no topic":           {All: true},
		"what is due": {Topic: "t", All: true,
			Filter: &almanacv1.EventFilter{States: almanacv1.EventStates_EVENT_STATES_ALL}},
		"token": {Topic: "t", All: true, Token: []byte{1}},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := req(r)
			wantReason(t, err, fault.Invalid)
		})
	}
}

func TestCountEvents(t *testing.T) {
	at := func(s string) int64 {
		when, err := time.Parse(time.RFC3339, s)
		if err != nil {
			t.Fatal(err)
		}
		return when.UnixMilli()
	}
	f := &table{steps: []timeline.Step{
		{FromMS: at("2027-03-27T22:00:00Z"), Events: 1, Bytes: 10},
		{FromMS: at("2027-03-27T23:00:00Z"), Events: 2, Bytes: 20}, // midnight in Berlin, on the day of 23 hours
		{FromMS: at("2027-03-28T21:00:00Z"), Events: 4, Bytes: 40, Estimated: true},
		{FromMS: at("2027-03-28T22:00:00Z"), Events: 8, Bytes: 80},
	}}
	client, ctx := serveFuture(t, f), testContext(t)
	got, err := client.Count(ctx, &almanacv1.EventsCountRequest{
		Topic: "t", By: almanacv1.EventStep_EVENT_STEP_DAY, TimeZone: "Europe/Berlin",
	})
	if err != nil || len(got.Counts) != 3 || f.count.StepMS != 3_600_000 {
		t.Fatal(got, err, f.count)
	}
	if day := got.Counts[1]; day.StartMs != at("2027-03-27T23:00:00Z") || day.Count != 6 ||
		day.Bytes != 60 || !day.Estimated || got.Counts[2].Estimated {
		t.Errorf("got %v", got.Counts)
	}
	f.steps = []timeline.Step{
		{FromMS: at("2027-03-27T22:15:00Z"), Events: 1}, {FromMS: at("2027-03-27T22:30:00Z"), Events: 2},
	}
	got, err = client.Count(ctx, &almanacv1.EventsCountRequest{
		Topic: "t", By: almanacv1.EventStep_EVENT_STEP_HOUR, TimeZone: "Asia/Kolkata",
	})
	if err != nil || len(got.Counts) != 2 || got.Counts[0].StartMs != at("2027-03-27T21:30:00Z") ||
		f.count.StepMS != 900_000 {
		t.Error(got, err, f.count)
	}
	f.steps = nil
	if _, err = client.Count(ctx, &almanacv1.EventsCountRequest{
		Topic: "t", StepMs: 900_000, Outcomes: true,
	}); err != nil || f.count.StepMS != 900_000 || !f.count.Outcomes {
		t.Errorf("quarters of an hour: %+v, %v", f.count, err)
	}
	if got, err = client.Count(ctx, &almanacv1.EventsCountRequest{Topic: "t", Exact: true}); err != nil ||
		len(got.Counts) != 1 || got.Counts[0].Count != 0 || !f.count.Exact {
		t.Error(got, err)
	}
	for _, r := range []*almanacv1.EventsCountRequest{
		{}, {Topic: "t", By: 9}, {Topic: "t", StepMs: 999}, {Topic: "t", StepMs: 1000, By: 1},
		{Topic: "t", TimeZone: "Mars"}, {Topic: "t", TimeZone: "../etc/passwd"},
		{Topic: "t", Filter: &almanacv1.EventFilter{ToMs: -1}},
	} {
		_, err := client.Count(ctx, r)
		wantReason(t, err, fault.Invalid)
	}
}
