package main

import (
	"errors"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestAFailingTaskIsRetriedAndThenDeadLettered(t *testing.T) {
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
	check(enqueue(ctx, s.Client(), "task"))
	for range maxAttempts {
		check(work(ctx, sub, func(string) error { return errors.New("broken") }))
		s.Advance(time.Hour)
	}
	letters := 0
	for _, err := range s.Client().DeadLetters.List(ctx, &almanacv1.DeadLetterSelection{Topic: "tasks", Group: "workers"}, 0) {
		check(err)
		letters++
	}
	if letters != 1 {
		t.Errorf("there are %d dead letters", letters)
	}
}
