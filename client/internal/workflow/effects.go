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
	// count omits the functions that are waiting in a call, which is most of their time. While
	// it is zero, other goroutines are spared the cost of goroutineID.
	count atomic.Int64
}

func (a *Attempt) register() {
	functions.count.Add(1)
	functions.attempts.Store(a.owner, a)
}

func (a *Attempt) unregister() {
	functions.attempts.Delete(a.owner)
	functions.count.Add(-1)
}

// OfGoroutine returns the attempt whose function is the caller, or nil. Steps have their own
// goroutines.
func OfGoroutine() *Attempt {
	if functions.count.Load() == 0 {
		return nil
	}
	found, _ := functions.attempts.Load(goroutineID())
	a, _ := found.(*Attempt)
	return a
}

// InStep reports whether the function of any step is running. Any goroutine may call it.
func (a *Attempt) InStep() bool { return a.inSteps.Load() > 0 }

// RefuseEffect halts a function that has an effect outside its steps. A run that a client without
// this check has started may still finish.
func (a *Attempt) RefuseEffect(verb, name string) error {
	if a.decoding == values.Lenient {
		return nil
	}
	return a.Halt(Misuse("the workflow %s %q outside a step, so every replay would do it again; "+
		"move the call into client.RunStep", verb, name))
}
