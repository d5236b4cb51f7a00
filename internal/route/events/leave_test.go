package events_test

import (
	"fmt"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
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
