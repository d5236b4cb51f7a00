package client

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"
	"unicode/utf8"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// ErrSuspended matches the error of [Sleep], [WaitFor] and [RunAll] if the job must wait. The
// handler should return it. Even if it does not, all further steps fail with the same error, and
// the worker suspends the job. The attempt fails instead only if a step has failed, and the handler
// returns another error, alone or joined with this one.
var ErrSuspended = errors.New("the job is suspended, and will run again later")

// suspension is an ErrSuspended with the write that carries it out.
type suspension struct{ write *almanacv1.RecordWrite }

func (s *suspension) Error() string { return ErrSuspended.Error() }
func (s *suspension) Unwrap() error { return ErrSuspended }

// onlySuspended reports whether err is ErrSuspended, or wraps nothing else.
func onlySuspended(err error) bool {
	for e := err; e != nil; e = errors.Unwrap(e) {
		if joined, ok := e.(interface{ Unwrap() []error }); ok {
			if slices.ContainsFunc(joined.Unwrap(), func(part error) bool { return !onlySuspended(part) }) {
				return false
			}
		}
	}
	return errors.Is(err, ErrSuspended)
}

// suspendDelay is the time that the goroutines of a handler have to get from one step to the next,
// while another one waits to suspend the job.
const suspendDelay = 100 * time.Millisecond

// callGate admits the calls of one attempt: its steps, sleeps and waits. It suspends the job once
// all of them wait.
type callGate struct {
	mu         sync.Mutex
	names      map[string]bool
	inFlight   int                      // number of calls, including those that wait
	waiting    map[string]time.Duration // by name; the value is that of callGate.suspend
	concurrent bool                     // two calls have overlapped
	closed     bool                     // the handler has returned
	halt       error                    // a suspension or an interruption, which fails all later calls
	changed    chan struct{}            // closed by the next change; nil if no goroutine waits for one
}

// claim reserves a name for the rest of the attempt.
func (g *callGate) claim(name string) error {
	if name == "" || len(name) > maxStepNameBytes || !utf8.ValidString(name) {
		return errInvalid("the name %q must have 1 to %d bytes of UTF-8", name, maxStepNameBytes)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.names[name] {
		return errInvalid("the name %q is used twice: each step, sleep and wait of a job needs its own", name)
	}
	g.names[name] = true
	return nil
}

// enter admits a call, which must then leave.
func (g *callGate) enter() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if err := g.rejection(); err != nil {
		return err
	}
	if g.names == nil {
		g.names, g.waiting = map[string]bool{}, map[string]time.Duration{}
	}
	if g.inFlight > 0 {
		if insideStepFunction() {
			return errNestedStep()
		}
		g.concurrent = true
	}
	g.inFlight++
	g.notify()
	return nil
}

func (g *callGate) leave() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.inFlight--
	g.notify()
}

// interrupt records that the end of the job's context has cut a call short. The job is then not
// acked, even if its handler ignores the error.
func (g *callGate) interrupt(cause error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.halt == nil {
		g.halt = cause
	}
	g.notify()
}

// suspend blocks a call until all calls wait, and returns its error. The job will wake after the
// delay, or if that is 0, when the stored sleep or wait with this name is over.
func (g *callGate) suspend(ctx context.Context, name string, delay time.Duration) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.waiting[name] = delay
	defer delete(g.waiting, name)
	for quiet := false; ; {
		if err := g.rejection(); err != nil {
			return err
		}
		switch {
		case ctx.Err() != nil:
			return fromContext(ctx.Err())
		case len(g.waiting) < g.inFlight:
			quiet = g.awaitChange(ctx, nil)
		case g.concurrent && !quiet:
			quiet = g.awaitChange(ctx, time.After(suspendDelay))
		default:
			g.halt = suspensionFor(g.waiting)
			g.notify()
		}
	}
}

func suspensionFor(waiting map[string]time.Duration) *suspension {
	w := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND}
	for _, name := range slices.Sorted(maps.Keys(waiting)) {
		if ms := wholeMillis(waiting[name]); ms == 0 {
			w.Awaited = append(w.Awaited, name)
		} else if w.DurationMs == nil || ms < *w.DurationMs {
			w.DurationMs = &ms
		}
	}
	return &suspension{w}
}

// close rejects further calls, and waits until those in flight have returned or ctx has ended.
func (g *callGate) close(ctx context.Context) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.closed = true
	g.notify()
	for g.inFlight > 0 && ctx.Err() == nil {
		g.awaitChange(ctx, nil)
	}
}

// summary reports whether the attempt has made any call, and what has halted it, if anything.
func (g *callGate) summary() (used bool, halt error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.names) > 0, g.halt
}

// rejection returns why calls cannot continue, or nil. The caller must hold g.mu.
func (g *callGate) rejection() error {
	if g.halt == nil && g.closed {
		return errHandlerReturned()
	}
	return g.halt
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
