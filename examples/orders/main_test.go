package main

import (
	"errors"
	"testing"

	"github.com/almanacdb/almanac/almanactest"
)

func TestOnlyTheUnpaidOrderIsRemindedAndCancelled(t *testing.T) {
	t.Parallel()
	s, ctx := almanactest.Start(t), t.Context()
	c := s.Client()
	sub, err := subscribe(ctx, c)
	if err := errors.Join(err, place(ctx, c, "paid"), place(ctx, c, "unpaid"), pay(ctx, c, "paid")); err != nil {
		t.Fatal(err)
	}
	// The handler publishes the second timeout, so the test must wait for it before it advances again.
	for _, want := range []string{"unpaid gets a reminder", "unpaid is cancelled"} {
		s.Advance(2 * day)
		if got, err := handleTimeout(ctx, c, sub); got != want || err != nil {
			t.Fatalf("got %q, %v; want %q", got, err, want)
		}
	}
	if pay(ctx, c, "unpaid") == nil {
		t.Error("a cancelled order was paid")
	}
}
