package timeline

import (
	"bytes"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// This file has the rules for the signals, suspensions and IDs of workflows. RECORDS.md explains
// them.

const (
	// HeaderSeed replaces an event's identity in the idempotency keys of its jobs.
	HeaderSeed = "almanac-seed"

	headerTask     = "task"
	workflowPrefix = "almanac.workflow/"
)

// headerValue returns the value of the first header with the name, or nil.
func headerValue(headers []Header, name string) []byte {
	for i := range headers {
		if headers[i].Name == name {
			return headers[i].Value
		}
	}
	return nil
}

// Seed returns the value of an event's HeaderSeed, or "".
func Seed(headers []Header) string { return string(headerValue(headers, HeaderSeed)) }

// IsWorkflow reports whether an event with these headers starts a workflow.
func IsWorkflow(headers []Header) bool {
	return bytes.HasPrefix(headerValue(headers, headerTask), []byte(workflowPrefix))
}

// signalSeparator ends the name in the key of a workflow's signal. No name contains it, because
// names are valid UTF-8.
const signalSeparator = "\xff"

// repeatableName returns the name under which a workflow's signal is stored. A signal without a
// sender belongs to a transaction, which commits only once, so its number can identify it.
func (w *RecordWrite) repeatableName(number uint32) string {
	name := []byte(w.Name + signalSeparator)
	if w.Sender == (base.RequestID{}) {
		return string(codec.AppendNumbers(name, uint64(number)))
	}
	return string(appendSender(name, w.Sender))
}

// plainName returns the name with which a stored signal was sent.
func plainName(stored string) string {
	name, _, _ := strings.Cut(stored, signalSeparator)
	return name
}

// Suspension states what a workflow's attempt has seen of its record, and how long it can wait.
type Suspension struct {
	Steps, Signals uint32
	Cancelling     bool
	UntilMS        int64 // 0 if the workflow has no timer
}

// workflowSuspensionMS returns the length of a workflow's suspension, which is 0 if the attempt has
// missed a change.
func (s *groupWriter) workflowSuspensionMS(r *jobRecord, seen *Suspension) (int64, error) {
	signals, err := s.p.countSignals(s.v, r.handle)
	if err != nil {
		return 0, err
	}
	switch {
	case r.entries > seen.Steps, signals > seen.Signals, r.cancelling && !seen.Cancelling:
		return 0, nil
	case seen.UntilMS == 0:
		return MaxWaitMS, nil
	}
	return min(max(seen.UntilMS-s.clockMS, 0), MaxWaitMS), nil
}

// startsWorkflow reports whether the rules of workflows apply to a new event.
func (e *editor) startsWorkflow(ev *NewEvent) bool {
	return e.rules.workflows && IsWorkflow(ev.Headers)
}

// checkWorkflowID returns the result of publishing a workflow whose ID belongs to an unfinished or
// dead job, even if the ID has expired. The result is zero if no such job is in the way.
//
// An atomic request cannot be rejected once it has written an event, so it then clears mayReject.
func (a *publisher) checkWorkflowID(e *NewEvent, mayReject bool) (Published, error) {
	holder, err := a.unfinishedJob(e.MessageID)
	if err != nil {
		return Published{}, err
	}
	switch {
	case holder == nil, e.Replace && holder.mutable(a.clockMS):
		return Published{}, nil
	case e.Replace && mayReject:
		// The outbox relays of earlier releases would retry any other kind of error forever.
		f := fault.New(fault.Invalid, "cannot replace the job %q with a workflow, because it is already due",
			e.MessageID).WithRemedy("cancel the job and wait for its end, or use another ID")
		return Published{Outcome: OutcomeRejected, Rejection: f}, nil
	}
	return Published{Outcome: OutcomeDuplicate, Position: holder.Position, Handle: holder.Handle}, nil
}

// unfinishedJob returns the event with a message ID if it is unfinished or dead, and otherwise nil.
func (a *publisher) unfinishedJob(id string) (*Event, error) {
	groups, err := a.p.liveGroups(a.v)
	if err != nil {
		return nil, err
	}
	taken, ok := a.taken[id]
	if !ok {
		search := jobSearch{r: a.v, p: a.p, groups: groups}
		if err := search.byID(id); err != nil {
			return nil, err
		}
		return search.newest, nil
	}
	e, err := a.p.findEvent(a.v, a.clockMS, &Ref{Position: taken.now})
	if err != nil {
		return nil, err
	}
	if e == nil {
		return nil, nil
	}
	mayRun, err := a.p.mayRun(a.v, groups, e)
	if err != nil {
		return nil, err
	}
	if !mayRun {
		return nil, nil
	}
	return e, nil
}
