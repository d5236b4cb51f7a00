package main

import (
	"testing"

	"github.com/almanacdb/almanac/almanactest"
	"github.com/almanacdb/almanac/client"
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
			c, ada := s.Client(), client.EventRef{MessageID: "ada"}
			check(signUp(ctx, c, "ada"))
			stopped := make(chan error)
			go func() { stopped <- work(ctx, c) }()
			t.Cleanup(func() { check(<-stopped) })

			s.AdvanceJob("signups", "onboard", ada) // three days
			if plan == "expired" {
				s.AdvanceJob("signups", "onboard", ada) // seven more
			} else {
				_, err := c.Events.SendSignal(ctx, "signups", ada, "confirmed", plan)
				check(err)
			}
			if got, err := client.Result[string](ctx, c, "signups", "onboard", ada); got != plan {
				t.Errorf("the result is %q, %v", got, err)
			}
		})
	}
}
