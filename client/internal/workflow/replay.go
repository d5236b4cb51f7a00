package workflow

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// replay matches the calls of a function with a history, and delivers their outcomes in the stored
// order. It does no I/O. New entries take the same path as old ones: add, and then deliver.
type replay struct {
	entries []*history.Entry
	// These index all entries by call.
	stored    map[string]history.Began
	forgotten map[string]int   // the last entry that forgets the call's failures
	notBefore map[string]int64 // the ends of the stored snoozes
	published map[string]*history.Published
	collected map[childRef]history.Result

	past    int               // the function is in the past until it has passed so many entries
	passed  int               // number of entries whose calls were checked
	pending []history.Outcome // the undelivered outcomes of the last of those entries

	made     map[string]bool
	counters map[string]int // of the calls that may repeat, by prefix
	open     map[string]*Call
	unstored []history.Began // the calls that the next entry must list

	readSignals map[uint32]bool
	cancelled   bool
	cleanups    cleanups
	failed      []*Call // the calls whose failures were delivered
	permanent   int     // how many of those were followed by a call or a cancel
}

// childRef identifies one of the published children of a call.
type childRef struct {
	call  string
	index int
}

func newReplay() *replay {
	return &replay{
		stored:      map[string]history.Began{},
		forgotten:   map[string]int{},
		notBefore:   map[string]int64{},
		published:   map[string]*history.Published{},
		collected:   map[childRef]history.Result{},
		made:        map[string]bool{},
		counters:    map[string]int{},
		open:        map[string]*Call{},
		readSignals: map[uint32]bool{},
	}
}

// add appends an entry that is stored.
func (r *replay) add(e *history.Entry) {
	r.entries = append(r.entries, e)
	for _, b := range e.Began {
		r.stored[b.Call] = b
		// A function that died just after a guard must be able to continue once it is repaired.
		if !isGuard(b.Call) {
			r.past = len(r.entries)
		}
	}
	for _, call := range e.Forget {
		r.forgotten[call] = len(r.entries) - 1
	}
	maps.Copy(r.notBefore, e.NotBefore)
	if p := e.Published; p != nil {
		r.published[p.Call] = p
	}
	if c := e.Collected; c != nil {
		for _, result := range c.Results {
			r.collected[childRef{c.Call, result.Index}] = result
		}
	}
}

// nextWithCalls returns the first entry with calls that the replay has not passed, or nil.
func (r *replay) nextWithCalls() *history.Entry {
	for _, e := range r.entries[r.passed:] {
		if len(e.Began) > 0 {
			return e
		}
	}
	return nil
}

func isGuard(call string) bool {
	kind, _ := history.SplitCall(call)
	return kind == history.KindChanged
}

func (r *replay) inPast() bool { return r.passed < r.past }

// nextStored returns the first call of the history that the function has not made. It also returns
// the name of the last guard before that call which the function has never asked, if there is one.
func (r *replay) nextStored() (call, guard string) {
	for _, e := range r.entries {
		for _, b := range e.Began {
			if !isGuard(b.Call) {
				if !r.made[b.Call] {
					return b.Call, guard
				}
				continue
			}
			prefix := b.Call[:max(strings.LastIndexByte(b.Call, ' '), 0)]
			if r.counters[prefix] == 0 {
				_, guard = history.SplitCall(prefix)
			}
		}
	}
	return "", guard
}

// begin opens a call.
func (r *replay) begin(c *Call, now time.Time) error {
	began, err := r.describe(c, now)
	if err != nil {
		return err
	}
	if r.made[began.Call] {
		return Misuse("the %s %q occurs twice; each needs its own name, so add the item's ID or number",
			c.Kind, c.Name)
	}
	c.began = began
	switch stored, ok := r.stored[began.Call]; {
	case ok:
		c.began = stored
	case r.cancelled && !c.NotCancellable:
		return errAfterCancel(c)
	case r.inPast():
		next, _ := r.nextStored()
		return r.callMismatch(fmt.Sprintf("the call %q is new before %q", began.Call, next))
	default:
		r.unstored = append(r.unstored, began)
	}
	r.made[c.id()] = true
	r.open[c.id()] = c
	r.cleanups.noteCall(c)
	r.permanent = len(r.failed)
	return nil
}

// describe returns a new call as the history lists it.
func (r *replay) describe(c *Call, now time.Time) (history.Began, error) {
	b := history.Began{At: now.UnixMilli()}
	if c.Until != nil {
		b.Until = max(c.Until(now).UnixMilli(), b.At)
	}
	if c.Kind != history.KindReceive {
		b.Call = c.Kind.Call(c.Name)
		return b, steps.CheckName(c.Name)
	}
	if len(c.Signals) == 0 {
		return b, Misuse("Receive needs the name of at least one signal")
	}
	for _, name := range c.Signals {
		if err := steps.CheckName(name); err != nil {
			return b, err
		}
	}
	b.Names = slices.Compact(slices.Sorted(slices.Values(c.Signals)))
	b.Call = r.number(c.Kind.Call(strings.Join(b.Names, ",")))
	return b, nil
}

// number appends the count of the earlier calls with the same prefix.
func (r *replay) number(prefix string) string {
	n := r.counters[prefix]
	r.counters[prefix]++
	return prefix + " " + strconv.Itoa(n)
}

// changed reports whether the function takes the new path at a guard.
func (r *replay) changed(name string, now time.Time) bool {
	call := r.number(history.KindChanged.Call(name))
	if _, ok := r.stored[call]; ok {
		return true
	}
	if r.inPast() {
		return false
	}
	r.unstored = append(r.unstored, history.Began{Call: call, At: now.UnixMilli()})
	return true
}

// deliver applies stored outcomes until no call is open, or the history has no more.
func (r *replay) deliver() error {
	for len(r.open) > 0 {
		if len(r.pending) > 0 {
			r.apply(&r.pending[0])
			r.pending = r.pending[1:]
			continue
		}
		if r.passed == len(r.entries) {
			return nil
		}
		if err := r.pass(); err != nil {
			return err
		}
	}
	return nil
}

// pass moves to the next entry, if the function has made its calls.
func (r *replay) pass() error {
	e := r.entries[r.passed]
	for _, b := range e.Began {
		if !r.made[b.Call] && !isGuard(b.Call) {
			return r.callMismatch(fmt.Sprintf("the call %q is missing", b.Call))
		}
	}
	r.passed++
	r.pending = e.Outcomes
	return nil
}

func (r *replay) apply(o *history.Outcome) {
	if o.Cancel {
		r.cleanups.noteCancel()
		for _, c := range r.open {
			c.Outcome = o
		}
		clear(r.open)
		r.cancelled = true
		r.permanent = len(r.failed)
		return
	}
	c := r.open[o.Call]
	forgottenLater := o.Error != nil && r.forgotten[o.Call] >= r.passed
	if c == nil || forgottenLater {
		return
	}
	c.Outcome = o
	delete(r.open, o.Call)
	r.cleanups.noteOutcome(c, o.Error != nil || r.hasFailedChild(o.Call))
	if o.Error != nil {
		c.failure = &StepError{Step: c.Name, Type: o.Error.Type, Message: o.Error.Message}
		r.failed = append(r.failed, c)
	}
	if o.Signal != nil {
		r.readSignals[*o.Signal] = true
	}
}

func (r *replay) hasFailedChild(call string) bool {
	if p := r.published[call]; p != nil {
		for i := range p.Hashes {
			if r.collected[childRef{call, i}].Failed() {
				return true
			}
		}
	}
	return false
}

// end checks that a function that has ended has made all calls of the history.
func (r *replay) end() error {
	for r.passed < len(r.entries) {
		if err := r.pass(); err != nil {
			return err
		}
	}
	return nil
}

// reportsFailedCleanup reports whether an error holds the failure of a step that is not
// cancellable.
func (r *replay) reportsFailedCleanup(err error) bool {
	return slices.ContainsFunc(r.failed, func(c *Call) bool { return c.NotCancellable && errors.Is(err, c.failure) })
}

// acceptsCancel reports whether a cancel may end the open calls.
func (r *replay) acceptsCancel() bool {
	for _, c := range r.open {
		if c.NotCancellable {
			return false
		}
	}
	return len(r.open) > 0 && !r.cancelled
}
