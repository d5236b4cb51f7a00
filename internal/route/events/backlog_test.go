package events_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Together, the nodes report the lag of each group, and name the groups with the largest lag.
func TestBacklogs(t *testing.T) {
	inWorld(t, 3, 11, func(t *testing.T, w *world) {
		w.well()
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 6})
		w.well()
		m := w.at(2)
		var surveys []*events.Surveys
		for id := base.NodeID(1); id <= 3; id++ {
			surveys = append(surveys, events.NewSurveys(w.at(id).events))
		}
		// told waits until the nodes tell of groups what they should. A replica may be a moment
		// behind.
		progress := func(maxGroups int, want string) {
			t.Helper()
			got := ""
			for end := time.Now().Add(time.Minute); got != want &&
				time.Now().Before(end); <-time.After(50 * time.Millisecond) {
				sums, pending := map[string]uint64{}, uint64(0)
				for _, s := range surveys {
					n, groups := s.Backlogs(t.Context(), maxGroups)
					pending += n
					for _, g := range groups {
						sums[g.Topic+"/"+g.Group] += g.Lag
						if (g.Lag == 0) != (g.OldestMS == 0) {
							t.Fatalf("a group is behind by %+v", g)
						}
					}
				}
				got = fmt.Sprint(pending, " pending ", sums)
			}
			if got != want {
				t.Fatalf("the nodes know %s, want %s", got, want)
			}
		}
		later := make([]timeline.NewEvent, 5)
		for i := range later {
			later[i] = timeline.NewEvent{DelayMS: 3_600_000, MessageID: fmt.Sprint("later", i)}
		}
		for _, batch := range [][]timeline.NewEvent{many("e"), later} {
			if err := failed(m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: batch})); err != nil {
				t.Fatal(err)
			}
		}
		for _, name := range []string{"busy", "idle"} {
			sub, err := m.events.Subscribe(t.Context(), "t", name, earliest, anyone)
			if err != nil {
				t.Fatal(err)
			}
			if name == "busy" {
				settle(t, m, sub.Group().ID, take(t, sub, 20), ackIt, timeline.Done)
			}
			sub.Close()
		}
		progress(10, "5 pending map[/:0 t/busy:0 t/idle:20]")
		progress(1, "5 pending map[/:0 t/idle:20]")
		progress(0, "5 pending map[/:20]")
		if err := (events.Groups{Gateway: m.events}).Delete(t.Context(), "t", "idle"); err != nil {
			t.Fatal(err)
		}
		progress(10, "5 pending map[/:0 t/busy:0]")
	})
}

func TestBacklogsReservePlacesForNewestDeadLetters(t *testing.T) {
	inWorld(t, 1, 11, func(t *testing.T, w *world) {
		w.well()
		m := w.at(1)
		m.create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		w.well()
		if err := failed(m.events.Publish(t.Context(), events.Batch{Topic: "t", Events: many("e")})); err != nil {
			t.Fatal(err)
		}
		giveUp := func(b *timeline.SettleBatch, d *wire.Delivery) {
			b.Failures = append(b.Failures,
				timeline.Failure{Position: d.Event.Position, Kind: timeline.FailureGiveUp, Attempt: d.Attempt})
		}
		for _, name := range []string{"idle", "idle2", "dead-old", "dead-new"} {
			sub, err := m.events.Subscribe(t.Context(), "t", name, earliest, anyone)
			if err != nil {
				t.Fatal(err)
			}
			if strings.HasPrefix(name, "dead") {
				<-time.After(time.Second)
				settle(t, m, sub.Group().ID, take(t, sub, 20), giveUp, timeline.Dead)
			}
			sub.Close()
		}
		<-time.After(time.Second)
		_, groups := events.NewSurveys(m.events).BacklogsWithDead(t.Context(), 2, 1)
		if len(groups) != 3 || groups[0].Lag != 20 || groups[1].Group != "dead-new" || groups[2].Dead != 20 {
			t.Errorf("the backlogs are %+v", groups)
		}
	})
}
