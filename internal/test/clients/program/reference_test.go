package program

import (
	"math/rand/v2"
	"reflect"
	"testing"
	"time"
)

// A generated program must be valid in every order, or a correct client would fail with it.
func TestGeneratedProgramsEndInAnyOrder(t *testing.T) {
	features := Features{Branches: []Op{Join, Settle, Race, Select}, Restarts: true, TimeLimits: true, JoinedErrors: true}
	for seed := range uint64(2000) {
		c := Generate(seed, features)
		if !reflect.DeepEqual(c, Generate(seed, features)) {
			t.Fatalf("seed %d has generated two different cases", seed)
		}
		random := rand.New(rand.NewPCG(seed, 0))
		job := Job{Main: c.Main}
		r := Start(job, c.Signals, func(Job) string { return "" })
		for !r.Done() || r.Restarts() {
			if r.Done() {
				job = job.Next(r.Result)
				r = Start(job, r.Unread(), r.childResult)
			}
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

// The default tier runs only these seeds, so a change of the generator could drop a feature.
func TestFirstSeedsHaveEachFeature(t *testing.T) {
	for _, branches := range [][]Op{nil, {Join, Settle, Race}, {Join, Settle, Race, Select}} {
		counts := map[string]int{}
		for seed := range uint64(18) {
			c := Generate(1+seed, Features{Branches: branches, Restarts: true, TimeLimits: true, JoinedErrors: true})
			r := Start(Job{Main: c.Main}, c.Signals, func(Job) string { return "" })
			for !r.Done() {
				if err := r.End(r.Open()[0]); err != nil {
					t.Fatal(err)
				}
			}
			for _, call := range r.Calls {
				counts[string(call.Hangs)]++
			}
			if r.Restarts() {
				counts["restarts"]++
			}
		}
		t.Log(counts)
		for _, feature := range []string{"restarts", string(Heeding), string(Ignoring)} {
			if counts[feature] == 0 {
				t.Errorf("with the branches %q, no run has the feature %q", branches, feature)
			}
		}
	}
}
