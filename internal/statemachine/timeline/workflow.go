package timeline

import (
	"bytes"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// This file has the rules for the signals, steps and suspensions of workflows. RECORDS.md explains
// them.

const (
	// HeaderSeed replaces an event's identity in the idempotency keys of its jobs.
	HeaderSeed = "almanac-seed"
	// HeaderOrigin names the step that has enqueued a job, without affecting its idempotency keys.
	HeaderOrigin = "almanac-origin"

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

// IsHiddenHeader reports whether responses omit a header, because a copy of it would make another
// event count as the same enqueue.
func IsHiddenHeader(name string) bool { return name == HeaderSeed || name == HeaderOrigin }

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

// storeStepOf stores the step of a suspension. It returns the suspension that remains, and the
// outcome of the step. A step whose name is taken may be that of another attempt, so the suspension
// then does not count it as seen.
func (s *groupWriter) storeStepOf(w RecordWrite) (*RecordWrite, Outcome, error) {
	step := w
	step.Action = ActionStep
	outcome, err := s.write(&step)
	if outcome == Done {
		w.Suspension.Steps++
	}
	return &w, outcome, err
}

// stepOutcome returns the outcome of a step that has just been stored. UpToDate spares a workflow
// the read before its next step.
func (s *groupWriter) stepOutcome(r *jobRecord, knownSignals *uint32) (Outcome, error) {
	if knownSignals == nil || r.cancelling {
		return Done, nil
	}
	// A transaction's cancel is acknowledged before its intent is resolved, so a read must wait.
	held, err := s.parent.locked(s.p, s.p.eventLockKey(r.position))
	if err != nil {
		return 0, err
	}
	signals, err := s.p.countSignals(s.v, r.handle)
	if err != nil {
		return 0, err
	}
	if held || signals > *knownSignals {
		return Done, nil
	}
	return UpToDate, nil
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
