package main

import (
	"testing"

	"github.com/almanacdb/almanac/almanactest"
)

func TestOnboardingEndsWithTheSignalOrItsTimeout(t *testing.T) {
	for _, plan := range []string{"pro", "expired"} {
		t.Run(plan, func(t *testing.T) {
			s, ctx := almanactest.Start(t), t.Context()
			check := func(err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}
			c := s.Client()
			ada, err := signUp(ctx, c, "ada")
			check(err)
			stopped := make(chan error)
			go func() { stopped <- work(ctx, c) }()
			t.Cleanup(func() { check(<-stopped) })

			s.AdvanceHandle(ada) // three days
			if plan == "expired" {
				s.AdvanceHandle(ada) // seven more
			} else {
				_, err := ada.SendSignal(ctx, "confirmed", plan)
				check(err)
			}
			if got, err := ada.Result(ctx); got != plan {
				t.Errorf("the result is %q, %v", got, err)
			}
		})
	}
}
