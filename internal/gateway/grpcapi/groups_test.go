package grpcapi

import (
	"context"
	"math"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestNacksAreChecked(t *testing.T) {
	two := []*almanacv1.Position{{DueMs: 1}, {DueMs: 2}}
	for name, m := range map[string]*almanacv1.Nack{
		"no attempt":      {Positions: two},
		"too few":         {Positions: append(two, two...), Attempts: []uint32{1, 2}},
		"attempt 0":       {Positions: two, Attempts: []uint32{1, 0}},
		"negative delay":  {Positions: two, Attempts: []uint32{1}, DelayMs: -1},
		"delay of a year": {Positions: two, Attempts: []uint32{1}, DelayMs: apimsg.MaxNackDelayMS + 1},
	} {
		if _, err := apimsg.Failures(m); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%s: %v", name, err)
		}
	}
	got, err := apimsg.Failures(&almanacv1.Nack{Positions: two, Attempts: []uint32{3}, GiveUp: true, Error: "bad"})
	want := timeline.Failure{Position: base.Position{DueMS: 2}, Kind: timeline.FailureGiveUp, Attempt: 3, Error: "bad"}
	if err != nil || len(got) != 2 || got[1] != want {
		t.Errorf("got %+v, %v", got, err)
	}
}

func TestGroupStartIsValidated(t *testing.T) {
	at := func(due int64, seq uint64) *almanacv1.Position {
		return &almanacv1.Position{DueMs: due, Sequence: seq}
	}
	for name, m := range map[string]*almanacv1.GroupStart{
		"two places":         {AtMs: 5, Position: at(5, 1)},
		"before 1970":        {AtMs: -5},
		"position too":       {Position: at(-5, 0)},
		"rule of a stranger": {Rule: 9},
	} {
		if _, err := startOf(m); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%s: %v", name, err)
		}
	}
	behind := func(due int64, seq uint64) timeline.Start {
		return timeline.Start{Rule: timeline.StartBehind, Behind: base.Position{DueMS: due, Seq: seq}}
	}
	for _, tt := range []struct {
		m    *almanacv1.GroupStart
		want timeline.Start
	}{
		{nil, timeline.Start{Rule: timeline.StartEarliest}},
		{&almanacv1.GroupStart{Rule: almanacv1.StartRule_START_RULE_LATEST},
			timeline.Start{Rule: timeline.StartLatest}},
		{&almanacv1.GroupStart{AtMs: 5}, behind(4, math.MaxUint64)},
		{&almanacv1.GroupStart{Position: at(5, 0)}, behind(4, math.MaxUint64)},
		{&almanacv1.GroupStart{Position: at(5, 3)}, behind(5, 2)},
	} {
		if got, err := startOf(tt.m); err != nil || got != tt.want {
			t.Errorf("%v is %+v, %v; want %+v", tt.m, got, err, tt.want)
		}
	}
}

// resets answers every reset with one effect.
type resets struct {
	Groups
	effect timeline.ResetEffect
}

func (r resets) Reset(
	context.Context, string, string, *base.Partition, timeline.Start, events.ResetOptions,
) ([]timeline.ResetEffect, error) {
	return []timeline.ResetEffect{r.effect}, nil
}

func TestResetBelowTheOldestEvent(t *testing.T) {
	s := New(Options{
		Groups: resets{effect: timeline.ResetEffect{Cursor: base.Position{DueMS: 7, Seq: 3}, Again: 2}},
	}).groups
	for at, want := range map[int64]int64{0: 7, 5: 7, 8: 0} {
		got, err := s.Reset(t.Context(), &almanacv1.GroupsResetRequest{To: &almanacv1.GroupStart{AtMs: at}})
		if err != nil || got.Partitions[0].GoneMs != want || got.Partitions[0].Again != 2 {
			t.Errorf("a reset to %d ms, and the events up to 7 ms are gone: %v, %v", at, got, err)
		}
	}
}
