package grpcapi

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// named is a topic's groups.
type named struct{ Groups }

func (named) List(context.Context, string) ([]catalogue.Group, error) {
	return []catalogue.Group{{ID: 9, Name: "g"}, {ID: 10, Name: "h"}}, nil
}

func due(partition base.Partition, seq uint64) wire.Delivery {
	return wire.Delivery{
		Partition: base.PartitionID{Topic: 5, Partition: partition}, Generation: 3, Attempt: 2,
		Event: timeline.Event{Position: base.Position{DueMS: 7, Seq: seq}},
	}
}

// member serves a group g of the topic orders, and another topic.
func member(t *testing.T, sub *fakeSubscription) (*Server, *routes) {
	t.Helper()
	r := withSubscription(sub)
	r.topics = []catalogue.Topic{{ID: 5, Name: "orders", Partitions: 4}, {ID: 6, Name: "other", Partitions: 4}}
	jobs := &heldJobs{}
	jobs.ended.Store(true)
	return New(with(r, Options{Cluster: testCluster, Node: node{}, Groups: named{}, Timeline: jobs})), r
}

// A group member receives due events, up to the number that it requests. Its subscription is kept
// for the next call, and closed after the ack deadline.
func TestReceive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sub := newSubscription(4)
		s, _ := member(t, sub)
		for i := range 5 {
			sub.feed <- due(1, uint64(i))
		}
		req := &almanacv1.ReceiveRequest{Topic: "orders", Group: "g", Max: 3}
		for _, want := range []int{3, 2, 0} { // the last answer comes when the time to wait is over
			got, err := s.events.Receive(t.Context(), req)
			if err != nil || len(got.Events) != want {
				t.Fatalf("got %v, %v; want %d events", got, err, want)
			}
		}
		if sub.taken != 5 {
			t.Errorf("the application took %d events", sub.taken)
		}
		select {
		case <-sub.closed:
			t.Fatal("the subscription ended before the time to ack was over")
		default:
		}
		<-sub.closed
		for _, bad := range []*almanacv1.ReceiveRequest{
			{Max: 1001}, {WaitMs: new(int64(-1))}, {WaitMs: new(int64(60_001))},
		} {
			if _, err := s.events.Receive(t.Context(), bad); detail(t, err).Reason != fault.Invalid.String() {
				t.Errorf("%v: %v", bad, err)
			}
		}
	})
}

// When the node stops, a waiting Receive ends immediately.
func TestStopEndsReceive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		sub := newSubscription(4)
		s, _ := member(t, sub)
		ended := make(chan error)
		go func() {
			_, err := s.events.Receive(t.Context(), &almanacv1.ReceiveRequest{Topic: "orders", Group: "g"})
			ended <- err
		}()
		synctest.Wait()
		s.Stop()
		if err := <-ended; detail(t, err).Reason != fault.Stopped.String() {
			t.Error(err)
		}
		<-sub.closed
	})
}

// One request can mix acks and nacks, each identified by its delivery ID. Invalid IDs, and IDs of
// another group or topic, settle nothing.
func TestSettle(t *testing.T) {
	s, r := member(t, newSubscription(4))
	var mu sync.Mutex
	var settled []timeline.SettleBatch
	r.ack = func(_ context.Context, batches []timeline.SettleBatch) ([]timeline.Outcome, error) {
		mu.Lock()
		defer mu.Unlock()
		settled = append(settled, batches...)
		slices.SortFunc(settled, func(a, b timeline.SettleBatch) int { return len(b.Acks) - len(a.Acks) })
		outcomes := slices.Repeat([]timeline.Outcome{timeline.Done}, len(batches[0].Acks))
		return append(outcomes, slices.Repeat([]timeline.Outcome{timeline.Retrying}, len(batches[0].Failures))...), nil
	}
	id := func(d wire.Delivery, group base.GroupID) string { return apimsg.IDOf(&d, group).String() }
	good := id(due(1, 1), 9)
	const ack, nack = almanacv1.DeliveryAction_DELIVERY_ACTION_ACK, almanacv1.DeliveryAction_DELIVERY_ACTION_NACK
	resp, err := s.events.UpdateDeliveries(t.Context(),
		&almanacv1.UpdateDeliveriesRequest{Topic: "orders", Group: "g", Updates: []*almanacv1.DeliveryUpdate{
			{Id: good, Action: ack}, {Id: "made up", Action: ack},
			{Id: id(due(2, 2), 9), Action: nack, Error: "no", DurationMs: 5},
			{Id: id(due(1, 3), 10), Action: ack}, {Id: id(due(1, 4), 9), Action: ack}, {Id: "C" + good[1:], Action: ack},
			{Id: id(due(1, 4), 9), Action: nack, DurationMs: -5},
		}})
	if err != nil {
		t.Fatal(err)
	}
	done, retrying, none := almanacv1.AckOutcome_ACK_OUTCOME_DONE, almanacv1.AckOutcome_ACK_OUTCOME_RETRYING,
		almanacv1.AckOutcome_ACK_OUTCOME_UNSPECIFIED
	for i, want := range []almanacv1.AckOutcome{done, none, retrying, none, done, none, none} {
		got := resp.Results[i]
		if got.Outcome != want || (got.Error != nil) != (want == none) ||
			got.Error != nil && got.Error.Detail.Reason != fault.Invalid.String() {
			t.Errorf("settlement %d: %v, want %v", i, got, want)
		}
	}
	if len(settled) != 2 || len(settled[0].Acks) != 2 || settled[0].Group != 9 || settled[0].Generation != 3 ||
		!slices.Equal(settled[0].Attempts, []uint32{2, 2}) ||
		len(settled[1].Failures) != 1 || settled[1].Failures[0].DelayMS != 5 || settled[1].Partition.Partition != 2 {
		t.Errorf("settled %+v", settled)
	}
	for _, of := range []*almanacv1.UpdateDeliveriesRequest{{Topic: "other", Group: "g"}, {Topic: "orders", Group: "h"}} {
		of.Updates = []*almanacv1.DeliveryUpdate{{Id: good, Action: ack}}
		if resp, err := s.events.UpdateDeliveries(t.Context(), of); err != nil || resp.Results[0].Error == nil ||
			len(settled) != 2 {
			t.Errorf("as a member of %s of %s: %v, %v", of.Group, of.Topic, resp, err)
		}
	}
	if _, err := s.events.UpdateDeliveries(t.Context(),
		&almanacv1.UpdateDeliveriesRequest{Topic: "orders", Group: "none"}); status.Code(err) != codes.NotFound {
		t.Error(err)
	}
	r.topics = nil // from now on, every lookup in the catalogue fails
	resp, err = s.events.UpdateDeliveries(t.Context(),
		&almanacv1.UpdateDeliveriesRequest{Topic: "orders", Group: "g", Updates: []*almanacv1.DeliveryUpdate{{Id: good, Action: ack}}})
	if err != nil || resp.Results[0].Outcome != done {
		t.Errorf("without the catalogue: %v, %v", resp, err)
	}
}
