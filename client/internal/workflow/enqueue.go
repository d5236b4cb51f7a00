package workflow

import (
	"sync"
	"sync/atomic"

	"github.com/almanacdb/almanac/client/internal/values"
)

// functions holds the attempts whose functions are running, by their goroutines. A context could
// not identify them, because a function may use any context, and so may its steps.
var functions struct {
	attempts sync.Map
	count    atomic.Int64 // spares other programs the cost of goroutineID
}

func (a *Attempt) register() {
	functions.count.Add(1)
	functions.attempts.Store(a.owner, a)
}

func (a *Attempt) unregister() {
	functions.attempts.Delete(a.owner)
	functions.count.Add(-1)
}

// CheckEnqueue halts a workflow's function that enqueues a task outside its steps, which have their
// own goroutines. A run that a client without this check has started may still finish.
func CheckEnqueue(task string) error {
	if functions.count.Load() == 0 {
		return nil
	}
	found, _ := functions.attempts.Load(goroutineID())
	a, inFunction := found.(*Attempt)
	if !inFunction || a.decoding == values.Lenient {
		return nil
	}
	return a.Halt(Misuse("the workflow enqueues %q outside a step, so every replay would do it again; "+
		"move the call into client.RunStep, or use RunChildren", task))
}
