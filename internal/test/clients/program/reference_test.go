package program

import (
	"math/rand/v2"
	"reflect"
	"testing"
	"time"
)

// A generated program must be valid in every order, or a correct client would fail with it.
func TestGeneratedProgramsEndInAnyOrder(t *testing.T) {
	branches := []Op{Join, Settle, Race, Select}
	for seed := range uint64(2000) {
		c := Generate(seed, branches)
		if !reflect.DeepEqual(c, Generate(seed, branches)) {
			t.Fatalf("seed %d has generated two different cases", seed)
		}
		random := rand.New(rand.NewPCG(seed, 0))
		r := Start(Job{Main: c.Main}, c.Signals, func(Job) string { return "" })
		for !r.Done() {
			open := r.Open()
			if len(open) == 0 || receivesANameTwice(r) {
				t.Fatalf("seed %d waits for %q", seed, open)
			}
			text := open[random.IntN(len(open))]
			call := r.open[text]
			if err := r.End(text); err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}
			needsSignal := call.Op == Receive && (call.MS == 0 || call.MS > time.Second.Milliseconds())
			if needsSignal && r.Seen.Last() == "timeout" {
				t.Fatalf("seed %d has no signal for %q", seed, text)
			}
		}
	}
}

func receivesANameTwice(r *Reference) bool {
	awaited := map[string]bool{}
	for _, call := range r.open {
		for _, name := range call.Signals {
			if awaited[name] {
				return true
			}
			awaited[name] = true
		}
	}
	return false
}
