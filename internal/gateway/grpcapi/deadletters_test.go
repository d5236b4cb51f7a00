package grpcapi

import (
	"context"
	"errors"
	"io"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// morgue has the dead letters of a group. Changes are counted.
type morgue struct {
	Groups
	asked   events.DeadLetterSelection
	changed int
}

func (m *morgue) DeadLetters(
	_ context.Context, s *events.DeadLetterSelection, _ int, found func(base.Partition, []timeline.DeadLetter) error,
) error {
	m.asked = *s
	letter := timeline.DeadLetter{Event: timeline.Event{Payload: []byte("payload")}}
	return errors.Join(found(0, []timeline.DeadLetter{letter, letter}), found(1, []timeline.DeadLetter{letter}))
}

func (m *morgue) Redrive(_ context.Context, _ *events.DeadLetterSelection, _ int, progress func(uint64) error) error {
	m.changed++
	return progress(3)
}

func (m *morgue) Purge(_ context.Context, _ *events.DeadLetterSelection, progress func(uint64) error) error {
	m.changed++
	return progress(3)
}

// A dry run reports how many dead letters the operation would affect, and changes none.
func TestDeadLetterDryRunChangesNothing(t *testing.T) {
	m := &morgue{}
	c := almanacv1.NewDeadLettersClient(dial(t, New(with(&routes{}, Options{Node: node{}, Groups: m}))))
	ctx, of := testContext(t), &almanacv1.DeadLetterSelection{Topic: "t", Group: "g", Error: new("no route")}
	for _, dry := range []bool{true, false} {
		redrive, err := c.Redrive(ctx, &almanacv1.DeadLettersRedriveRequest{Select: of, DryRun: dry})
		if err != nil {
			t.Fatal(err)
		}
		done := uint64(0)
		for r, err := redrive.Recv(); !errors.Is(err, io.EOF); r, err = redrive.Recv() {
			if err != nil {
				t.Fatal(err)
			}
			done = r.Done
		}
		purge, err := c.Purge(ctx, &almanacv1.DeadLettersPurgeRequest{Select: of, DryRun: dry})
		if err != nil {
			t.Fatal(err)
		}
		forgotten := uint64(0)
		for r, err := purge.Recv(); !errors.Is(err, io.EOF); r, err = purge.Recv() {
			if err != nil {
				t.Fatal(err)
			}
			forgotten = r.Done
		}
		if want := map[bool]int{false: 2}[dry]; done != 3 || forgotten != 3 || m.changed != want {
			t.Errorf("dry %v: %d and %d letters, and %d changes", dry, done, forgotten, m.changed)
		}
	}
	if m.asked.Error == nil || *m.asked.Error != "no route" {
		t.Errorf("it selects %+v", m.asked)
	}
}

// A client that lists many dead letters can request truncated payloads.
func TestDeadLetterListTruncatesPayloads(t *testing.T) {
	c := almanacv1.NewDeadLettersClient(dial(t, New(with(&routes{}, Options{Node: node{}, Groups: &morgue{}}))))
	list, err := c.List(testContext(t), &almanacv1.DeadLettersListRequest{
		Select: &almanacv1.DeadLetterSelection{Topic: "t", Group: "g"}, PayloadBytes: 3,
	})
	if err != nil {
		t.Fatal(err)
	}
	if r, err := list.Recv(); err != nil || string(r.Letters[0].Event.Payload) != "pay" {
		t.Errorf("%v, %v", r, err)
	}
}
