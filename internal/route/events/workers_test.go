package events_test

import (
	"testing"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestEarlierWorkersAreMarkedWhenAMemberJoinsAnyGroup(t *testing.T) {
	for _, joined := range []string{"workers", "spectator"} {
		inWorld(t, 1, 1, func(t *testing.T, w *world) {
			w.well()
			m := w.at(1)
			topic := *m.create(t, wire.CreateTopic{Name: "t", Partitions: 1}).Topic
			join := func(name string) catalogue.Group {
				as := events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}}
				group, _, err := m.events.EnsureGroup(t.Context(), &topic, name, as)
				if err != nil {
					t.Fatal(err)
				}
				return group
			}
			workers := join("workers")
			wantMarked := func(want bool) {
				t.Helper()
				reply, err := m.router.ReadEvents(t.Context(), &wire.EventRead{Topic: topic.ID, To: 1, Status: workers.ID})
				if err != nil || reply.Status[0].Group.Policy.HoldsIDs != want {
					t.Fatalf("with %q, the partition has %+v, %v", joined, reply, err)
				}
			}
			wantMarked(true)
			_, err := events.Groups{Gateway: m.events}.Alter(t.Context(), "t", "workers", func(g *catalogue.Group) error {
				g.Policy.HoldsIDs = false
				return nil
			})
			if err != nil {
				t.Fatal(err)
			}
			wantMarked(false)
			if group := join(joined); group.Policy.HoldsIDs != (joined == "workers") {
				t.Errorf("the group is %+v", group)
			}
			wantMarked(true)
		})
	}
}
