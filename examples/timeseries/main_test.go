package main

import (
	"errors"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
)

func TestSamplesBecomeAnHourlyAverage(t *testing.T) {
	t.Parallel()
	start := time.Date(2030, 1, 1, 0, 0, 1, 0, time.UTC)
	s, ctx := almanactest.StartAt(t, start), t.Context()
	c := s.Client()
	sub, err := subscribe(ctx, c)
	if err := errors.Join(err, record(ctx, c, start, 20), record(ctx, c, s.Advance(time.Minute), 23)); err != nil {
		t.Fatal(err)
	}
	s.Next()
	if average, err := rollUp(ctx, c, sub); average != 21.5 || err != nil {
		t.Fatalf("the average is %v, %v", average, err)
	}
	if sample, err := c.KV.Get(ctx, key("samples", start)); sample != nil || err != nil {
		t.Errorf("a sample remains: %v, %v", sample, err)
	}
}
