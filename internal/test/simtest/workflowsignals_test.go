package simtest

import (
	"hash/crc32"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// A chat is a job with the header of a workflow. It waits without a timer for several signals with
// one name, and half of the chats then wait for their cancel.

const chatMessages = 3

// chatHeaders returns the headers of an event, which make some events chats, loops or digests.
func (w *World) chatHeaders(id string) []timeline.Header {
	if w.isLoop(id) {
		return []timeline.Header{{Name: "task", Value: []byte("almanac.workflow/loop")}}
	}
	if w.isDigest(id) {
		return []timeline.Header{{Name: "task", Value: []byte("almanac.workflow/digest")}}
	}
	if !w.cfg.Workflows || crc32.ChecksumIEEE([]byte(id))%8 != 1 {
		return nil
	}
	return []timeline.Header{{Name: "task", Value: []byte("almanac.workflow/chat")}}
}

func (m *member) runChat(d *wire.Delivery) {
	w := m.w
	if w.isLoop(d.Event.MessageID) {
		m.runLoop(d)
		return
	}
	if w.isDigest(d.Event.MessageID) {
		m.runDigest(d)
		return
	}
	a, first := m.newAttempt(d)
	if first {
		a.awaitsCancel = w.chance(0.5)
		for n := range uint64(chatMessages) {
			message := a.newWrite(timeline.ActionSignal, "message", 0)
			message.Sender = base.RequestID{Client: 1, Number: n}
			for range 2 {
				w.after(w.between(0, 200*time.Millisecond), func() { a.send(message, func(timeline.Outcome) {}) })
			}
		}
	}
	a.rest = []func(){func() { a.load(a.continueChat) }}
	a.send(a.newWrite(timeline.ActionStep, "#0", 0), a.proceed)
}

func (a *workflowAttempt) continueChat(job *timeline.JobView) {
	w, id := a.w, a.delivery.Event.MessageID
	if job == nil {
		w.after(w.backoff(), func() { a.load(a.continueChat) })
		return
	}
	for i, signal := range job.Signals {
		first := slices.IndexFunc(job.Signals, func(e timeline.Entry) bool { return e.Sender == signal.Sender })
		if first != i || signal.Name != "message" {
			w.violated("the signal %q of %s has the indexes %d and %d", signal.Name, id, first, i)
		}
	}
	switch {
	case job.Cancelling:
		a.cleanUp()
	case len(job.Signals) < chatMessages:
		a.suspendChat(job)
	case a.awaitsCancel:
		a.cancelChat()
		a.suspendChat(job)
	default:
		a.ack(id, a.delivery, false)
	}
}

// cleanUp ends a job that was asked to cancel.
func (a *workflowAttempt) cleanUp() {
	w := a.w
	id := a.delivery.Event.MessageID
	w.load.events.cancelled(id)
	w.rec.Cancelled(lincheck.Cancel{EventID: eventID(id), MaybeDelivered: true})
	a.send(a.newWrite(timeline.ActionCancel, "", 0), func(o timeline.Outcome) {
		if o == timeline.Done {
			w.count.Cleanups++
		}
	})
}

func (a *workflowAttempt) suspendChat(seen *timeline.JobView) {
	suspend := a.newWrite(timeline.ActionSuspendWorkflow, "", 0)
	suspend.Suspension = timeline.Suspension{Steps: uint32(len(seen.Steps)), Signals: uint32(len(seen.Signals))}
	a.send(suspend, func(timeline.Outcome) { a.w.count.Suspensions++ })
}

// cancelChat repeats a cancel until it has a result.
func (a *workflowAttempt) cancelChat() {
	w, event := a.w, &a.delivery.Event
	e := knownEvent{id: event.MessageID, partition: a.delivery.Partition.Partition, handle: event.Handle}
	w.expectChange(e)
	w.cancelEvent(a.leader, e, timeline.Ref{Position: event.Position}, func(_ bool, err error) {
		if err != nil {
			w.after(w.backoff(), a.cancelChat)
		}
	})
}
