package main

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
)

func TestAMovedReminderArrivesOnceAtItsNewTime(t *testing.T) {
	t.Parallel()
	s, ctx := almanactest.Start(t), t.Context()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	sub, err := subscribe(ctx, s.Client())
	check(err)
	start := s.Now()
	check(remind(ctx, s.Client(), "dentist", "tomorrow", 24*time.Hour))
	check(remind(ctx, s.Client(), "dentist", "next week", 7*24*time.Hour))
	if waited := s.Next().Sub(start); waited < 7*24*time.Hour {
		t.Errorf("the reminder is due after %v", waited)
	}
	check(deliver(ctx, sub, func(text string) {
		if text != "next week" {
			t.Errorf("got %q", text)
		}
	}))
}
