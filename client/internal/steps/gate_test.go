package steps

import (
	"errors"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestGateSuspendsOnceAllCallsAreBlocked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var g Gate
		if err := errors.Join(g.Enter("step"), g.Enter("sleep")); err != nil {
			t.Fatal(err)
		}
		const stepTime = 2500 * time.Millisecond
		began := time.Now()
		time.AfterFunc(stepTime, func() { g.Leave(func() {}) })
		err := g.Block(t.Context(), "sleep", 0, func() (bool, error) { return false, nil })
		s, ok := errors.AsType[*Suspension](err)
		if !ok || !slices.Equal(s.Write.Awaited, []string{"sleep"}) || time.Since(began) != stepTime+suspendDelay {
			t.Fatalf("got %v after %v", err, time.Since(began))
		}
		if g.Enter("later") != err || g.Outcome(nil) != err {
			t.Error("the attempt continues after its suspension")
		}
	})
}

func TestGateRemembersThatAFailedStepWasUnstorable(t *testing.T) {
	for _, failure := range []error{io.EOF, Unstorable(io.EOF)} {
		var g Gate
		g.Fail("s", failure)
		if err := g.Outcome(errors.New("another")); IsUnstorable(err) != IsUnstorable(failure) || g.FailedStep() != "s" {
			t.Errorf("after %#v, the outcome is %#v in step %q", failure, err, g.FailedStep())
		}
	}
}
