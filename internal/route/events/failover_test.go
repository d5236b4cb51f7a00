package events_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Two of five nodes are cut off together, and still have the quorum of one of the topic's ranges.
func TestMinorityWithALeaderSendsMembersAway(t *testing.T) {
	inWorld(t, 5, 1, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 10}).Topic
		<-time.After(30 * time.Second) // The system range grows to five replicas.
		w.well()
		d, err := w.at(1).router.RangeAt(t.Context(), keys.Partition(base.PartitionID{Topic: topic.ID}))
		must(err)
		g, as := w.at(d.Replicas[0].Node).events, events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}}
		sub, err := g.Subscribe(t.Context(), "t", "g", as, subscription.Identity{Member: wire.Member{ID: 1}})
		must(err)
		defer sub.Close()
		inMinority := func(n base.NodeID) bool { return n == d.Replicas[0].Node || n == d.Replicas[1].Node }
		w.lose(func(from, to base.NodeID, _ *wire.Message) bool { return inMinority(from) != inMinority(to) })
		<-time.After(15 * time.Second)
		if _, err := sub.Ping(false); fault.KindOf(err) != fault.Unavailable {
			t.Errorf("a member's ping has the result %v", err)
		}
		_, err = g.Subscribe(t.Context(), "t", "g", as, subscription.Identity{})
		if fault.KindOf(err) != fault.Unavailable {
			t.Errorf("a new member gets the error %v", err)
		}
	})
}

func TestMemberThatLeavesDuringAnElectionFreesItsJob(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1}).Topic
		must(failed(w.at(1).events.Publish(t.Context(), events.Batch{Topic: "t", Events: make([]timeline.NewEvent, 1)})))
		<-time.After(30 * time.Second) // The leaders settle.
		route, _ := w.at(1).router.CachedRoute(keys.Partition(base.PartitionID{Topic: topic.ID}))
		leader := w.at(1).router.Leader(route)
		ports, stopServing := w.serveClients()
		defer stopServing()
		c := new(link).connect(t, ports, leader%3+1)
		defer c.Close()
		var subs [2]*client.Subscription
		for i := range subs {
			var err error
			subs[i], err = c.Events.Subscribe(t.Context(), client.SubscribeOptions{Topic: "t", Group: "g"})
			must(err)
			defer subs[i].Close(t.Context())
		}
		_, err := subs[0].Next(t.Context())
		must(err)
		<-time.After(3 * time.Second) // The leader records the delivery.

		w.lose(func(from, to base.NodeID, _ *wire.Message) bool { return (from == leader) != (to == leader) })
		must(subs[0].Close(t.Context()))
		closed := time.Now()
		if _, err := subs[1].Next(t.Context()); err != nil || time.Since(closed) > 10*time.Second {
			t.Errorf("the job has returned after %v: %v", time.Since(closed), err)
		}
	})
}

// The next leader knows nothing of a prefetched event, and hears from another member first.
func TestMemberDiscardsAPrefetchedEventWhoseClaimFails(t *testing.T) {
	inWorld(t, 5, 1, func(t *testing.T, w *world) {
		w.well()
		topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1}).Topic
		must(failed(w.at(1).events.Publish(t.Context(), events.Batch{Topic: "t", Events: make([]timeline.NewEvent, 2)})))
		<-time.After(30 * time.Second) // The leaders settle.
		d, err := w.at(1).router.RangeAt(t.Context(), keys.Partition(base.PartitionID{Topic: topic.ID}))
		must(err)
		gateways := slices.DeleteFunc([]base.NodeID{1, 2, 3, 4, 5}, func(n base.NodeID) bool {
			_, hasReplica := d.ReplicaOn(n)
			return hasReplica
		})
		ports, stopServing := w.serveClients()
		defer stopServing()
		var subs [2]*client.Subscription
		for i := range subs {
			c := new(link).connect(t, ports, gateways[i])
			defer c.Close()
			subs[i], err = c.Events.Subscribe(t.Context(), client.SubscribeOptions{Topic: "t", Group: "g"})
			must(err)
			defer subs[i].Close(t.Context())
		}
		_, err = subs[0].Next(t.Context())
		must(err)
		<-time.After(3200 * time.Millisecond) // The leader records the first delivery.

		w.lose(func(from, _ base.NodeID, m *wire.Message) bool {
			return from == gateways[0] && m.Call != nil && m.Call.Method == wire.MethodSessionOpen
		})
		leader := w.nodes[w.leader(d.Range)-1]
		leader.kill()
		leader.start()
		_, err = subs[1].Next(t.Context())
		must(err)
		w.lose(nil)
		for _, r := range d.Replicas {
			w.at(gateways[0]).peers.Lost(r.Node) // ends the calls that were lost
		}
		<-time.After(5 * time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if e, err := subs[0].Next(ctx); err == nil {
			t.Errorf("both members have taken the event at %v", e.Position)
		}
	})
}
