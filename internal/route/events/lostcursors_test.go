package events_test

import (
	"errors"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// The group exists in the catalogue but has no cursor, as after a conversion by release 2026-12-25.
func TestRetentionSparesEventsOfGroupThatLostItsCursor(t *testing.T) {
	for _, retainedBefore := range []bool{false, true} {
		inWorld(t, 1, 1, func(t *testing.T, w *world) {
			w.well()
			m, limits := w.at(1), base.TopicPolicy{DedupWindowMS: base.WhilePending}
			if retainedBefore {
				limits.RetentionMS = 1000
			}
			topic := m.create(t, wire.CreateTopic{Name: "t", Partitions: 1, Limits: limits}).Topic
			create := &wire.CreateGroup{
				Topic: topic.ID, TopicName: "t", Name: "g", Start: earliest.Start,
				Policy: timeline.Policy{}.WithDefaults(),
			}
			reply, err := m.router.CallPlacement(t.Context(), &wire.PlacementRequest{CreateGroup: create})
			if err != nil {
				t.Fatal(err)
			}
			reply.Group.Ready = true
			if _, err = m.router.CallPlacement(t.Context(), &wire.PlacementRequest{SetGroup: reply.Group}); err != nil {
				t.Fatal(err)
			}
			if retainedBefore {
				m.events.RestoreLostCursors(t.Context())
			} else {
				_, err = m.events.AlterTopic(t.Context(),
					wire.AlterTopic{Name: "t", LimitsChange: wire.LimitsChange{RetentionMS: new(int64(1000))}})
			}
			if err := errors.Join(err, m.publish(t.Context(), "t", "kept")); err != nil {
				t.Fatal(err)
			}
			<-time.After(2 * time.Minute)
			sub, err := m.events.Subscribe(t.Context(), "t", "g", events.NewGroup{}, anyone)
			if err != nil {
				t.Fatal(err)
			}
			defer sub.Close()
			sub.Grant(1)
			if _, err := sub.Next(poll.Context(t, 5*time.Second)); err != nil {
				t.Errorf("retention set before startup: %v; the group received nothing: %v", retainedBefore, err)
			}
		})
	}
}

func TestEnsureGroupSkipsIDsOfDeletedGroups(t *testing.T) {
	inWorld(t, 1, 1, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		topic := m.create(t, wire.CreateTopic{Name: "t", Partitions: 1}).Topic
		for id := base.GroupID(1); id <= 2; id++ {
			err := m.router.ProposeEach(t.Context(), topic.Span(), command.Header{Kind: command.KindChangeGroup}, true,
				func(base.Span) any {
					return &timeline.ChangeGroup{
						Group: id, Delete: true, Partitions: []base.PartitionID{{Topic: topic.ID}},
					}
				})
			if err != nil {
				t.Fatal(err)
			}
		}
		if err := m.publish(t.Context(), "t", "x"); err != nil {
			t.Fatal(err)
		}
		if got := m.read(t, "t"); !got["x"] {
			t.Errorf("the new group received %v", got)
		}
	})
}
