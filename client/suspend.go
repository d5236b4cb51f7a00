package client

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"
	"unicode/utf8"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// ErrSuspended matches the error of [Sleep], [WaitFor] and [RunAll] if the job must wait. The
// handler should return it. Even if it does not, all further steps fail with the same error, and
// the worker suspends the job.
var ErrSuspended = errors.New("the job is suspended, and will run again later")

// suspension is an ErrSuspended with the write that carries it out.
type suspension struct{ write *almanacv1.RecordWrite }

func (s *suspension) Error() string { return ErrSuspended.Error() }
func (s *suspension) Unwrap() error { return ErrSuspended }

const (
	// suspendDelay is the time that the goroutines of a handler have to reach their next step,
	// while another one waits to suspend the job. It applies to all handlers, because a goroutine
	// cannot be detected before its first call.
	suspendDelay = 100 * time.Millisecond
	// recheckInterval is how often a blocked call asks the cluster whether its wait is over.
	recheckInterval = time.Second
	// skipRetryDelay limits a suspension that has kept a new step from running.
	skipRetryDelay = time.Minute
)

// callGate admits the calls of one attempt: its steps, sleeps and waits. It halts the attempt once:
// when all calls wait, or when one fails or is interrupted.
type callGate struct {
	mu       sync.Mutex
	names    map[string]bool
	inFlight int                      // number of calls, including those that wait
	waiting  map[string]time.Duration // by name; the value is the delay of callGate.block
	closed   bool                     // the handler has returned
	changed  chan struct{}            // closed by the next change; nil if no goroutine waits for one

	halt       error  // the error of all blocked and later calls
	failed     bool   // halt is the failure of a call
	failedCall string // the name of that call, if it has one
	cutShort   bool   // a call was rejected or interrupted, so the job must not succeed
	lateCall   string // the name of the first call that started after the failure
}

// claim reserves a name for the rest of the attempt.
func (g *callGate) claim(name string) error {
	if name == "" || len(name) > maxStepNameBytes || !utf8.ValidString(name) {
		return unstorable(rpcerr.Invalid("the name %q must have 1 to %d bytes of UTF-8", name, maxStepNameBytes))
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.names[name] {
		return rpcerr.Invalid("the name %q is used twice: each step, sleep and wait of a job needs its own", name)
	}
	g.names[name] = true
	return nil
}

// enter admits a call, which must then leave.
func (g *callGate) enter(name string) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.failed && g.lateCall == "" {
		g.lateCall = name
	}
	if err := g.reject(); err != nil {
		return err
	}
	if g.names == nil {
		g.names, g.waiting = map[string]bool{}, map[string]time.Duration{}
	}
	if g.inFlight > 0 && insideStepFunction() {
		return errNestedStep()
	}
	g.inFlight++
	g.notify()
	return nil
}

// leave ends a call. If no other is in flight, it runs whenIdle before it admits the next.
func (g *callGate) leave(whenIdle func()) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.inFlight--
	if g.inFlight == 0 {
		whenIdle()
	}
	g.notify()
}

// fail halts the attempt with a call's error. Failures are not stored, so a handler that continued
// could take one branch in this attempt, and another in the next.
func (g *callGate) fail(name string, err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.halt == nil && !g.closed {
		g.halt = err
		g.failed = true
		g.failedCall = name
		g.notify()
	}
}

// interrupt records that the end of the job's context has cut a call short. The job is then not
// acked, even if its handler ignores the error.
func (g *callGate) interrupt(cause error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.halt == nil {
		g.halt = cause
	}
	g.cutShort = true
	g.notify()
}

// block holds a call until isOver reports the end of its wait, or the attempt halts. Once all calls
// are blocked, it suspends the job. That will wake after the delay, or if the delay is 0, when the
// stored sleep or wait with this name is over.
func (g *callGate) block(ctx context.Context, name string, delay time.Duration, isOver func() (bool, error)) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.waiting[name] = delay
	defer g.notify()
	defer delete(g.waiting, name)
	nextCheck := time.Now().Add(recheckInterval)
	var over, quiet bool
	var checkErr error
	for {
		if err := g.reject(); err != nil {
			return err
		}
		switch {
		case over || checkErr != nil:
			return checkErr
		case ctx.Err() != nil:
			return rpcerr.FromContext(ctx.Err())
		case quiet:
			g.halt = suspensionFor(g.waiting)
			g.notify()
		case !time.Now().Before(nextCheck):
			// The call still counts as waiting, so that another one can suspend the job meanwhile.
			g.mu.Unlock()
			over, checkErr = isOver()
			g.mu.Lock()
			nextCheck = time.Now().Add(recheckInterval)
		case len(g.waiting) < g.inFlight:
			g.awaitChange(ctx, time.After(time.Until(nextCheck)))
		default:
			quiet = g.awaitChange(ctx, time.After(suspendDelay))
		}
	}
}

func suspensionFor(waiting map[string]time.Duration) *suspension {
	w := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND}
	for _, name := range slices.Sorted(maps.Keys(waiting)) {
		if ms := wire.Millis(waiting[name]); ms == 0 {
			w.Awaited = append(w.Awaited, name)
		} else if w.DurationMs == nil || ms < *w.DurationMs {
			w.DurationMs = &ms
		}
	}
	return &suspension{w}
}

// close rejects further calls, and waits until those in flight have returned or ctx has ended.
// The handler has not seen their results, so the job must not succeed.
func (g *callGate) close(ctx context.Context) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.closed = true
	if g.inFlight > 0 {
		g.cutShort = true
		if g.halt == nil {
			g.halt = rpcerr.Invalid("the handler has returned before all its steps, sleeps and waits; await each one")
			g.failed = true
		}
	}
	g.notify()
	for g.inFlight > 0 && ctx.Err() == nil {
		g.awaitChange(ctx, nil)
	}
}

// used reports whether the attempt has made any call.
func (g *callGate) used() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.names) > 0
}

// failedStep returns the name of the call whose failure has halted the attempt, or "".
func (g *callGate) failedStep() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.failedCall
}

// outcome returns the error that ends the attempt, given that of its handler. Both may be nil.
func (g *callGate) outcome(err error) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.halt == nil || errors.Is(err, ErrJobTimeout) {
		return err
	}
	if !g.failed {
		return g.halt
	}
	if err == nil && g.cutShort {
		err = g.halt
	}
	if err != nil && errors.As(g.halt, new(*unstorableError)) {
		err = GiveUp(err) // The handler may have replaced the error.
	}
	if g.lateCall != "" {
		return fmt.Errorf("%w (%q has not run, because an earlier step had failed; "+
			"to continue after an error, handle it inside the step and return it as a value)", err, g.lateCall)
	}
	return err
}

// reject returns why a call cannot continue, or nil, and records a call that the halt has ended.
// The caller must hold g.mu.
func (g *callGate) reject() error {
	if g.halt != nil {
		g.cutShort = true
		return g.halt
	}
	if g.closed {
		return errHandlerReturned()
	}
	return nil
}

func errHandlerReturned() *Error {
	return &Error{Reason: ReasonClosed, Message: "the job's handler has already returned"}
}

// awaitChange releases g.mu until the next change, the timeout or the end of ctx. It reports
// whether nothing has changed.
func (g *callGate) awaitChange(ctx context.Context, timeout <-chan time.Time) (quiet bool) {
	if g.changed == nil {
		g.changed = make(chan struct{})
	}
	changed := g.changed
	g.mu.Unlock()
	select {
	case <-changed:
	case <-timeout:
	case <-ctx.Done():
	}
	g.mu.Lock()
	return g.changed == changed
}

// notify ends all calls of awaitChange. The caller must hold g.mu.
func (g *callGate) notify() {
	if g.changed != nil {
		close(g.changed)
		g.changed = nil
	}
}
