package workflow

import (
	"testing"

	"github.com/almanacdb/almanac/client/internal/steps"
)

func TestRefuseEffectSparesARunThatAnOlderWorkerHasStarted(t *testing.T) {
	function := func(a *Attempt) error {
		_ = OfGoroutine().RefuseEffect("enqueues", "mail")
		return a.Await(step(0, empty))
	}
	j := new(memoryJob)
	if err := Run(t.Context(), j, 1, function); !steps.IsUnstorable(err) {
		t.Errorf("a new run has ended with %v", err)
	}
	j.put("#0", []byte(`{"version":1,"began":[{"call":"step 0","at":1}]}`))
	j.want(t, function, nil, "load #1")
}

func TestFunctionThatWaitsForAStepCostsOtherGoroutinesNoStackWalk(t *testing.T) {
	var allocations float64 // A stack walk allocates.
	measure := func() string {
		allocations = testing.AllocsPerRun(100, func() { OfGoroutine() })
		return ""
	}
	function := func(a *Attempt) error {
		err := a.Await(step(0, measure))
		if OfGoroutine() != a {
			t.Error("the function is not recognized after its step")
		}
		return err
	}
	if err := Run(t.Context(), new(memoryJob), 1, function); err != nil || allocations > 0 {
		t.Errorf("got %v allocations, %v", allocations, err)
	}
}
