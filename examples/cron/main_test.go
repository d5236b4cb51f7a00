package main

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
)

func TestTwoMachinesRunEachNightOnce(t *testing.T) {
	t.Parallel()
	s, ctx := almanactest.StartAt(t, time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)), t.Context()
	runs := make(chan time.Time, 14)
	for range 2 {
		sub, err := join(ctx, s.Client())
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			var last time.Time
			for runNext(ctx, sub, func(due time.Time) { last = due }) == nil && sub.Flush(ctx) == nil {
				runs <- last // Only after the ack is the next run not skipped.
			}
		}()
	}
	for day := 1; day <= 7; day++ {
		s.Advance(24 * time.Hour)
		if due := <-runs; due.Day() != day || due.Hour() != 3 {
			t.Fatalf("on day %d, the run of %v arrived", day, due)
		}
	}
}
