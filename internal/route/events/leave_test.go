package events_test

import (
	"fmt"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestMemberThatLeavesASilentNodeFreesItsJobs(t *testing.T) {
	for _, silence := range []time.Duration{0, 2 * time.Second} {
		for _, acked := range []int{0, 1} {
			t.Run(fmt.Sprint(silence, " ", acked), func(t *testing.T) {
				inWorld(t, 3, 1, func(t *testing.T, w *world) { leaveSilentNode(t, w, silence, acked) })
			})
		}
	}
}

// leaveSilentNode closes a member of an ordered group that has taken one event and prefetched one.
func leaveSilentNode(t *testing.T, w *world, silence time.Duration, acked int) {
	w.well()
	w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
	jobs := []timeline.NewEvent{{OrderingKey: []byte("a")}, {OrderingKey: []byte("b")}}
	must(failed(w.at(1).events.Publish(t.Context(), events.Batch{Topic: "t", Events: jobs})))
	ports, stopServing := w.serveClients()
	defer stopServing()
	var links [2]link
	var subs [2]*client.Subscription
	for i := range subs {
		c := links[i].connect(t, ports, 1)
		defer c.Close()
		var err error
		subs[i], err = c.Events.Subscribe(t.Context(),
			client.SubscribeOptions{Topic: "t", Group: "g", Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED})
		must(err)
		defer subs[i].Close(t.Context())
	}
	taken, err := subs[0].Next(t.Context())
	must(err)
	if acked == 1 {
		must(subs[0].Ack(taken))
	}
	<-time.After(3 * time.Second) // The leader records the deliveries.

	links[0].cutUpTo.Store(2)
	// The member's next node reaches the leader only after the member has left.
	w.lose(func(_, _ base.NodeID, m *wire.Message) bool {
		return m.Call != nil && m.Call.Method == wire.MethodSessionOpen
	})
	<-time.After(silence)
	must(subs[0].Close(t.Context()))
	w.lose(nil)
	closed := time.Now()
	for range 2 - acked {
		e, err := subs[1].Next(t.Context())
		must(err)
		if waited := time.Since(closed); waited > 5*time.Second || e.Failures != 0 {
			t.Errorf("a job has returned after %v, with %d failures", waited, e.Failures)
		}
	}
}

func TestMemberThatLeavesThroughADeposedLeaderFreesItsJobs(t *testing.T) {
	for _, mode := range []almanacv1.GroupMode{
		almanacv1.GroupMode_GROUP_MODE_SHARED, almanacv1.GroupMode_GROUP_MODE_ORDERED,
	} {
		for _, split := range []bool{false, true} {
			t.Run(fmt.Sprint(mode, " ", split), func(t *testing.T) {
				inWorld(t, 3, 1, func(t *testing.T, w *world) { leaveDeposedLeader(t, w, mode, split) })
			})
		}
	}
}

// leaveDeposedLeader closes a member whose node leads its range, but has just been cut off.
func leaveDeposedLeader(t *testing.T, w *world, mode almanacv1.GroupMode, split bool) {
	w.well()
	topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 12}).Topic
	jobs := make([]timeline.NewEvent, 60)
	for i := range jobs {
		jobs[i].OrderingKey = []byte{byte(i)}
	}
	must(failed(w.at(1).events.Publish(t.Context(), events.Batch{Topic: "t", Events: jobs})))
	<-time.After(30 * time.Second) // The leaders settle.
	key := keys.Partition(base.PartitionID{Topic: topic.ID, Partition: 1})
	ports, stopServing := w.serveClients()
	defer stopServing()
	route, _ := w.at(1).router.CachedRoute(key)
	leader := w.at(1).router.Leader(route)
	c := new(link).connect(t, ports, leader)
	defer c.Close()
	takeAll := func() *client.Subscription {
		sub, err := c.Events.Subscribe(t.Context(), client.SubscribeOptions{Topic: "t", Group: "g", Mode: mode})
		must(err)
		for range jobs {
			_, err := sub.Next(t.Context())
			must(err)
		}
		return sub
	}
	sub := takeAll()
	<-time.After(3 * time.Second) // The leaders record the deliveries.

	w.lose(func(from, to base.NodeID, _ *wire.Message) bool { return (from == leader) != (to == leader) })
	must(sub.Close(t.Context()))
	closed := time.Now()
	<-time.After(4 * time.Second)
	if split {
		must(w.at(leader%3+1).router.SplitAt(t.Context(), [][]byte{key}))
	}
	w.lose(nil)
	must(takeAll().Close(t.Context()))
	if waited := time.Since(closed); waited > 12*time.Second {
		t.Errorf("the jobs have returned after %v", waited)
	}
}
