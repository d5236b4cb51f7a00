package history

import (
	"slices"
	"strings"
)

// Rewind asks to take a workflow back to one of its calls. A call can be named in full, without its
// kind, or for a receive also without its counter.
type Rewind struct {
	From       string
	Discard    []string // must name every other discarded call that has an effect
	DropSignal bool     // delete the signal that From has received, instead of making it unread
}

// Plan is the result of a rewind.
type Plan struct {
	Keep      int      // the number of entries that stay as they are
	Entries   [][]byte // the entries that follow them, of which the last has a [Rewound]
	Signals   []uint32 // the indexes of the signals to delete
	Discarded []string // the discarded calls that have effects
	Timers    []Began  // the sleeps and timeouts among those
}

// Refusal explains why a history cannot be rewound as asked.
type Refusal struct {
	Reason string
	Calls  []string
	// Children has the children of those calls, for ReasonOpenChildren.
	Children []*Published
}

// These are the reasons of refusals. They are part of the API.
const (
	ReasonInvalid      = "invalid_history"
	ReasonNoSuchStep   = "no_such_step"
	ReasonAmbiguous    = "ambiguous_step"
	ReasonPastCancel   = "past_cancel"
	ReasonOpenChildren = "open_children"
	ReasonNeedsDiscard = "needs_discard"
	ReasonNoSignal     = "no_signal"
)

// maxNotedCalls is the number of discarded calls that a [Rewound] lists.
const maxNotedCalls = 100

// Plan returns the history that remains of the stored entries, or else a refusal. The children of
// the calls in `ended` are known to have ended, although those calls have no outcomes.
func (r *Rewind) Plan(stored [][]byte, ended ...string) (*Plan, *Refusal) {
	c := &cut{rewind: r, ended: ended}
	for _, data := range stored {
		entry, err := Decode(data)
		if err != nil {
			return nil, &Refusal{Reason: ReasonInvalid}
		}
		c.entries = append(c.entries, entry)
	}
	if refusal := c.findTarget(); refusal != nil {
		return nil, refusal
	}
	c.place()
	if refusal := c.check(); refusal != nil {
		return nil, refusal
	}
	plan, err := c.apply(stored)
	if err != nil {
		return nil, &Refusal{Reason: ReasonInvalid}
	}
	plan.Timers = c.timers
	return plan, nil
}

// cut divides a history into the part that stays, and the part that a rewind discards.
type cut struct {
	rewind  *Rewind
	entries []*Entry
	ended   []string

	target  string   // the call from which the workflow continues
	outcome *Outcome // the target's last outcome, or nil
	// at is the index of the first entry that can lose outcomes.
	at        int
	discarded map[string]bool
	effects   []string // the discarded calls that the operator must know of, in their order
	timers    []Began
}

// shortNames returns the texts besides the call itself by which an operator can name it.
func shortNames(call string) []string {
	kind, name := SplitCall(call)
	if kind != KindReceive {
		return []string{name}
	}
	withoutCounter := name[:max(strings.LastIndexByte(name, ' '), 0)]
	return []string{name, withoutCounter}
}

// findTarget sets c.target, and sets c.at to the entry in which the target began.
func (c *cut) findTarget() *Refusal {
	var matches []string
	for i, entry := range c.entries {
		for _, b := range entry.Began {
			if kind, _ := SplitCall(b.Call); kind == KindChanged {
				continue
			}
			isExact := b.Call == c.rewind.From
			if !isExact && !slices.Contains(shortNames(b.Call), c.rewind.From) {
				continue
			}
			c.target = b.Call
			c.at = i
			if isExact {
				return nil
			}
			matches = append(matches, b.Call)
		}
	}
	switch len(matches) {
	case 0:
		return &Refusal{Reason: ReasonNoSuchStep}
	case 1:
		return nil
	}
	return &Refusal{Reason: ReasonAmbiguous, Calls: matches}
}

// place decides what is discarded. A failure can have caused only the calls that began after it.
// Any other target is itself taken back, which repairs a mismatch.
func (c *cut) place() {
	outcomeAt := len(c.entries)
	childFailed := false
	for i, entry := range c.entries {
		for j := range entry.Outcomes {
			if entry.Outcomes[j].Call == c.target {
				c.outcome = &entry.Outcomes[j]
				outcomeAt = i
			}
		}
		if entry.Collected != nil && entry.Collected.Call == c.target {
			childFailed = childFailed || slices.ContainsFunc(entry.Collected.Results, Result.Failed)
		}
	}
	first := c.at
	if childFailed || (c.outcome != nil && c.outcome.Error != nil) {
		c.at = c.lastWithCalls(outcomeAt)
		first = min(outcomeAt+1, len(c.entries))
	}
	c.discarded = map[string]bool{}
	for _, entry := range c.entries[first:] {
		for _, b := range entry.Began {
			c.discarded[b.Call] = true
			if b.hasEffect() {
				c.effects = append(c.effects, b.Call)
			}
			if b.Until > b.At {
				c.timers = append(c.timers, b)
			}
		}
	}
}

// lastWithCalls returns the last entry up to the i-th in which calls began. The function has not
// reacted to the failures since then, so parallel steps run again whichever of them failed first.
func (c *cut) lastWithCalls(i int) int {
	for i > 0 && (i == len(c.entries) || len(c.entries[i].Began) == 0) {
		i--
	}
	return i
}

// Failed reports whether the child has ended without a known success.
func (r Result) Failed() bool { return r.Status != StatusSucceeded && r.Status != StatusTooLarge }

// hasEffect reports whether it matters that the call happens again. A timer would start from zero.
func (b *Began) hasEffect() bool {
	kind, _ := SplitCall(b.Call)
	return b.Until != 0 || kind == KindStep || kind == KindTransaction || kind == KindChildren
}

func (c *cut) check() *Refusal {
	isCancel := func(o Outcome) bool { return o.Cancel }
	for _, entry := range c.entries[c.at:] {
		if slices.ContainsFunc(entry.Outcomes, isCancel) {
			return &Refusal{Reason: ReasonPastCancel}
		}
	}
	if open := c.openChildren(); len(open) > 0 {
		refusal := &Refusal{Reason: ReasonOpenChildren, Children: open}
		for _, p := range open {
			refusal.Calls = append(refusal.Calls, p.Call)
		}
		return refusal
	}
	if c.rewind.DropSignal && (c.outcome == nil || c.outcome.Signal == nil) {
		return &Refusal{Reason: ReasonNoSignal}
	}
	if calls := c.unconfirmed(); len(calls) > 0 {
		return &Refusal{Reason: ReasonNeedsDiscard, Calls: calls}
	}
	return nil
}

// openChildren returns the children of discarded calls that may still be running.
func (c *cut) openChildren() (open []*Published) {
	for _, entry := range c.entries {
		if p := entry.Published; p != nil && c.discarded[p.Call] && !slices.Contains(c.ended, p.Call) {
			open = append(open, p)
		}
		for _, o := range entry.Outcomes {
			open = slices.DeleteFunc(open, func(p *Published) bool { return p.Call == o.Call })
		}
	}
	return open
}

// unconfirmed returns the effects that the operator has not named. Histories do not mark cleanups,
// so only this keeps a bulk repair from shipping the orders that were refunded.
func (c *cut) unconfirmed() (calls []string) {
	named := map[string]bool{}
	for _, name := range c.rewind.Discard {
		named[name] = true
	}
	// A step keeps its idempotency key, but a transaction or a list of children would happen twice.
	if kind, _ := SplitCall(c.target); kind != KindTransaction && kind != KindChildren {
		named[c.target] = true
	}
	isNamed := func(name string) bool { return named[name] }
	for _, call := range c.effects {
		if !named[call] && !slices.ContainsFunc(shortNames(call), isNamed) {
			calls = append(calls, call)
		}
	}
	return calls
}
