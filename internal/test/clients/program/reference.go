package program

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/almanacdb/almanac/internal/core/history"
)

// Call is a step, a transaction or a call for children that the function has made.
type Call struct {
	Statement
	Input Seen
	After []string // the names of the calls that had ended before this one was made
	Ended bool     // false if a cancel or the function's end came first
}

// Reference runs a program once, in memory, as a worker with the deploy Guarded would. It computes
// all results itself. Its caller only chooses which open call ends next, and when a cancel arrives.
//
// It is written in continuation-passing style, so that branches need no scheduler.
type Reference struct {
	Calls map[string]*Call // by name
	Seen  Seen
	// Result or Err is set once the function itself has returned.
	Result Seen
	Err    error // ErrCancelled, a Failure, or several of those
	// Mended has the names of the steps that succeed, whatever their statements say.
	Mended map[string]bool
	// Refused has the cancellable calls that follow the cancel. The first makes the job dead.
	Refused []string
	// Rejects selects the refused calls that throw ErrCancelled, as in TypeScript. The others stay
	// open, as with a worker of 0.5.0. It may be nil.
	Rejects func(call string) bool
	// Skipped has the calls that the cancel has ended, and that may have been cleaning up after a
	// failure. They make a job dead that would otherwise succeed, or end as cancelled.
	Skipped []string

	returned     bool
	cancelled    bool
	afterFailure bool // the function has seen a failure, and no wait has ended well since
	job          Job
	unread       []Signal
	childResult  func(Job) string
	open         map[string]openCall // by the call's text in a history
	receives     map[string]int      // the number of receives for each list of names
	ended        []string
}

// A continuation is the rest of a branch. It receives the error that the last statement has thrown.
type continuation func(error)

type openCall struct {
	Statement
	resume     func(result string, err error)
	mayCleanUp bool // it has an effect, and was made after a failure
}

// Start runs a job until it waits. The function childResult returns what a parent sees of a child.
func Start(job Job, signals []Signal, childResult func(Job) string) *Reference {
	r := &Reference{
		Calls: map[string]*Call{}, Seen: job.Seen, job: job, unread: slices.Clone(signals), childResult: childResult,
		open: map[string]openCall{}, receives: map[string]int{},
	}
	r.run(job.Main, "", func(err error) {
		r.returned = true
		r.Result, r.Err = r.Seen, err
	})
	return r
}

// Done reports whether the workflow has ended. Branches outlive the function while one cleans up.
func (r *Reference) Done() bool {
	for _, call := range r.open {
		if call.Cleanup {
			return false
		}
	}
	return r.returned
}

// Restarts reports whether another run follows this one, which must be done.
func (r *Reference) Restarts() bool { return r.job.Restarts() && r.Err == nil && !r.cancelled }

// EndsCancelled reports whether the job ends as cancelled, unless a call is refused or skipped. The
// run must be done.
func (r *Reference) EndsCancelled() bool {
	if r.Err == nil {
		return r.job.Restarts() && r.cancelled
	}
	return isCancel(r.Err)
}

// Unread returns the signals that the function has not received.
func (r *Reference) Unread() []Signal { return r.unread }

// Open returns the open calls, sorted.
func (r *Reference) Open() []string { return slices.Sorted(maps.Keys(r.open)) }

// Unstarted returns the open calls with effects that no worker has started, according to a history.
// A step starts before the next outcome is stored. Transactions and children wait for their turn.
func (r *Reference) Unstarted(entries []*history.Entry) []string {
	started := map[string]bool{}
	for _, entry := range entries {
		for _, began := range entry.Began {
			if r.open[began.Call].Op == Step {
				started[began.Call] = true
			}
		}
		for call := range entry.Retrying {
			started[call] = true
		}
		if entry.Published != nil {
			started[entry.Published.Call] = true
		}
	}
	return slices.DeleteFunc(r.Open(), func(text string) bool { return started[text] || !r.open[text].hasEffect() })
}

// End ends a call, and runs the function until it waits again.
func (r *Reference) End(text string) error {
	done := r.Done()
	call, isOpen := r.open[text]
	delete(r.open, text)
	_, name := history.SplitCall(text)
	if made := r.Calls[name]; made != nil && !made.Ended {
		made.Ended = true // An abandoned step is not open, but still finishes.
		r.ended = append(r.ended, name)
	} else if !isOpen {
		return fmt.Errorf("%q has an outcome while the open calls are %q", text, r.Open())
	}
	if !isOpen || done {
		return nil
	}
	result, err := r.outcome(call.Statement)
	if err != nil && call.Cleanup && errors.Is(r.Err, ErrCancelled) {
		r.Err = errors.Join(r.Err, err) // A failed cleanup makes the job dead.
	}
	if err != nil || (call.Op == Children && slices.Contains(r.childResults(call.Statement), FailedChild)) {
		r.afterFailure = true
	} else if call.isWait() {
		r.afterFailure = false
	}
	call.resume(result, err)
	return nil
}

// Cancel makes all open calls throw ErrCancelled.
func (r *Reference) Cancel() error {
	r.cancelled = true
	texts, calls := r.Open(), r.open
	r.open = map[string]openCall{}
	for _, text := range texts {
		if calls[text].Cleanup {
			return fmt.Errorf("a cancel has ended %q, which is not cancellable", text)
		}
		if calls[text].mayCleanUp {
			r.Skipped = append(r.Skipped, text)
		}
		calls[text].resume("", ErrCancelled)
	}
	return nil
}

func (r *Reference) outcome(s Statement) (string, error) {
	switch s.Op {
	case Step, Transaction:
		if s.Hangs != "" {
			return "", &Failure{Message: TimeLimit, Cleanup: s.Cleanup}
		}
		if !s.Succeeds() && !r.Mended[s.Name] {
			return "", &Failure{Message: s.Name + " failed", Cleanup: s.Cleanup}
		}
	case Receive:
		i := slices.IndexFunc(r.unread, func(signal Signal) bool { return slices.Contains(s.Signals, signal.Name) })
		if i < 0 {
			return "timeout", nil
		}
		signal := r.unread[i]
		r.unread = slices.Delete(r.unread, i, i+1)
		return signal.Name + "=" + signal.Value, nil
	case Children:
		return strings.Join(r.childResults(s), ","), nil
	}
	return s.Name, nil
}

func (r *Reference) childResults(s Statement) (results []string) {
	for _, child := range r.job.Children(s.Name, s.Body) {
		results = append(results, r.childResult(child))
	}
	return results
}

func (r *Reference) run(s Statement, suffix string, next continuation) {
	switch s.Op {
	case Sequence:
		inOrder(0, len(s.Body), func(i int, next continuation) { r.run(s.Body[i], suffix, next) }, next)
	case Loop:
		inOrder(0, s.Times, func(i int, next continuation) { r.run(s.Body[0], suffix+"-"+strconv.Itoa(i), next) }, next)
	case If:
		r.run(r.Seen.Choose(s.Body), suffix, next)
	case Added, Restart:
		r.run(s.Body[0], suffix, next)
	case Catch, Saga, Joined, Finally:
		r.try(s, suffix, next)
	case Join, Settle, Race:
		fork(s.Op, len(s.Body), func(i int, next continuation) { r.run(s.Body[i], suffix, next) }, next)
	case Select:
		r.selectCall(s.Body, suffix, next)
	case All:
		r.all(s.Body, suffix, next)
	default:
		r.call(s, suffix, func(result string, err error) { r.see(result, err, next) })
	}
}

// call opens a call, and returns its text.
func (r *Reference) call(s Statement, suffix string, resume func(string, error)) string {
	s.Name += suffix
	switch s.Op {
	case Receive:
		names := strings.Join(s.Signals, ",")
		s.Name = names + " " + strconv.Itoa(r.receives[names])
		r.receives[names]++
	case Step, Transaction, Children:
		r.Calls[s.Name] = &Call{Statement: s, Input: r.Seen, After: slices.Clone(r.ended)}
	}
	text := history.Kind(s.Op).Call(s.Name)
	if r.cancelled && !s.Cleanup {
		r.Refused = append(r.Refused, text)
		if r.Rejects != nil && r.Rejects(text) {
			resume("", ErrCancelled)
			return text
		}
	}
	r.open[text] = openCall{Statement: s, resume: resume, mayCleanUp: r.afterFailure && s.hasEffect()}
	return text
}

func (r *Reference) see(result string, err error, next continuation) {
	if err == nil {
		r.Seen.Add(result)
	} else if err != ErrCancelled {
		r.Seen.Add(err.Error())
	}
	next(err)
}

func (r *Reference) try(s Statement, suffix string, next continuation) {
	r.run(s.Body[0], suffix, func(thrown error) {
		switch {
		case thrown == nil && s.Op != Finally:
			next(nil)
		case s.Op == Catch:
			r.run(s.Body[1], suffix, next)
		case s.Op == Joined:
			r.run(s.Body[1], suffix, func(err error) { next(join(thrown, err)) })
		default:
			r.run(s.Body[1], suffix, func(err error) { next(cmp.Or(err, thrown)) })
		}
	})
}

func (r *Reference) all(steps []Statement, suffix string, next continuation) {
	results := make([]string, len(steps))
	start := func(i int, next continuation) {
		r.call(steps[i], suffix, func(result string, err error) {
			results[i] = result
			next(err)
		})
	}
	fork(Settle, len(steps), start, func(err error) { r.see(strings.Join(results, ","), err, next) })
}

func (r *Reference) selectCall(calls []Statement, suffix string, next continuation) {
	texts := make([]string, len(calls))
	start := func(i int, next continuation) {
		texts[i] = r.call(calls[i], suffix, func(result string, err error) { r.see(result, err, next) })
	}
	fork(Race, len(calls), start, func(err error) {
		for _, text := range texts {
			delete(r.open, text)
		}
		next(err)
	})
}

// inOrder runs the parts from i up to n, until one throws.
func inOrder(i, n int, start func(int, continuation), next continuation) {
	if i == n {
		next(nil)
		return
	}
	start(i, func(err error) {
		if err != nil {
			next(err)
			return
		}
		inOrder(i+1, n, start, next)
	})
}

// fork starts n branches, and continues as a Join, a Settle or a Race does.
func fork(op Op, n int, start func(int, continuation), next continuation) {
	errs := make([]error, n)
	running, continued := n, false
	for i := range n {
		start(i, func(err error) {
			errs[i] = err
			running--
			decided := running == 0 || op == Race || (op == Join && err != nil)
			if continued || !decided {
				return
			}
			continued = true
			if slices.Contains(errs, ErrCancelled) {
				next(ErrCancelled)
			} else {
				next(cmp.Or(errs...))
			}
		})
	}
}
