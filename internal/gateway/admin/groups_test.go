package admin

import (
	"fmt"
	"reflect"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A node records a consumer group's deliveries, acks and lag for each minute of the last hour.
func TestGroupHourRecordsEachMinute(t *testing.T) {
	s, c := New(Options{}), newCluster()
	s.SetMember(c)
	minute := func(lag uint64) {
		c.backlogs = []events.Backlog{
			{Topic: "t", Group: "g", Backlog: timeline.Backlog{Lag: lag}}, {Backlog: timeline.Backlog{Lag: 9}},
		}
		for ended := s.groups.minute; s.groups.minute == ended; {
			c.clock.Advance(s.Sample())
		}
	}
	minute(0)
	for n := range 3 {
		open := &almanacv1.SubscribeRequest{
			Request: &almanacv1.SubscribeRequest_Open{Open: &almanacv1.SubscribeOpen{Topic: "t", Group: "g"}},
		}
		acks := &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Acks{Acks: &almanacv1.SubscribeAcks{
			Acks: []*almanacv1.Ack{{AckId: 1, Positions: make([]*almanacv1.Position, n+1)}}}}}
		_ = streamed(s, almanacv1.Events_Subscribe_FullMethodName, &script{in: []any{open, acks}},
			&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Deliveries{Deliveries: &almanacv1.Deliveries{
				Events: []*almanacv1.Delivery{delivery(oracleNow(c).Milliseconds()-int64(70+n), 1), delivery(1, 2)}}}},
			&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_AckResults{AckResults: &almanacv1.AckResults{
				Results: []*almanacv1.AckResult{
					{AckId: 1, Outcomes: []almanacv1.AckOutcome{almanacv1.AckOutcome_ACK_OUTCOME_DONE}},
				}}}})
		minute(uint64(5 - n))
	}
	want := []wire.GroupMinute{
		{}, {Delivered: 2, Acked: 1, Lag: 5, LateMS: 70}, {Delivered: 2, Acked: 2, Lag: 4, LateMS: 71},
		{Delivered: 2, Acked: 3, Lag: 3, LateMS: 72},
	}
	for _, ask := range []*wire.GroupHourRequest{{Topic: "t", Group: "g"}, {Topic: "t"}} {
		if got := s.GroupHour(ask); len(got.Minutes) != minutesPerHour ||
			!slices.Equal(got.Minutes[minutesPerHour-4:], want) {
			t.Errorf("%+v: %+v", ask, got)
		}
	}
	if got := s.GroupHour(&wire.GroupHourRequest{Topic: "other"}); len(got.Minutes) != 0 {
		t.Errorf("another topic: %+v", got)
	}
	for range minutesPerHour {
		minute(0)
	}
	if len(s.groups.byName) != 0 {
		t.Error("a group without anything to do is remembered for ever")
	}
}

// The per-group statistics and the charts use at most 256 KiB, however many groups exist.
func TestLastHourMemoryIsBounded(t *testing.T) {
	s := New(Options{})
	for i := range 10_000 {
		s.groups.add(groupName{"topic", fmt.Sprint(i)}, 1, 1, time.Second)
	}
	one := int(reflect.TypeFor[groupHour]().Size()) + 2*int(reflect.TypeFor[groupName]().Size())
	if size := len(s.groups.byName)*one + len(s.history.charts)*maxChartPoints*8*5/4; size > 256<<10 {
		t.Errorf("%d groups and the charts take %d bytes", len(s.groups.byName), size)
	}
}
