package simtest

import (
	"hash/crc32"
	"slices"
	"strconv"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A digest is a workflow that reads the messages that have arrived, and returns at once. Its
// messages have starts, and race with its finishes. Exactly one run must read each acknowledged
// message, unless the job is cancelled (E15).

const (
	digestMessages = 4
	// digestStep stores the number of messages that a run has read.
	digestStep = "read"
)

// isDigest selects some of the events that would be chats, so that digests add little to the load.
func (w *World) isDigest(id string) bool {
	return w.cfg.Workflows && crc32.ChecksumIEEE([]byte(id))%32 == 9
}

// digest is what the clients know about one such workflow.
type digest struct {
	unsent    int
	sent      []string          // the acknowledged messages
	readBy    map[string]uint32 // the run that has read each message
	succeeded bool
}

// runDigest first marks the group as the workers of a queue, as a gateway does when a worker joins.
// Otherwise another group could keep the job open to signals after its record has expired.
func (m *member) runDigest(d *wire.Delivery) {
	w := m.w
	body := &timeline.CreateGroup{
		Group: m.group, Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: groupPolicy(m.group),
		Partitions: []base.PartitionID{d.Partition},
	}
	body.Policy.HoldsIDs = true
	w.propose(m.leader, keys.Partition(d.Partition), command.Header{Kind: command.KindCreateGroup}, body, time.Second,
		func(_ *command.Result, err error) {
			if err != nil {
				w.after(w.backoff(), func() { m.runDigest(d) })
				return
			}
			m.startDigest(d)
		})
}

func (m *member) startDigest(d *wire.Delivery) {
	a, first := m.newAttempt(d)
	if first {
		a.digest = &digest{unsent: digestMessages, readBy: map[string]uint32{}}
		a.sendToDigest()
	}
	a.load(a.continueDigest)
}

// sendToDigest sends the next message, and repeats it after its outcome.
func (a *workflowAttempt) sendToDigest() {
	if a.digest.unsent == 0 {
		return
	}
	a.digest.unsent--
	message := a.newWrite(timeline.ActionSignal, "message", 0)
	message.Sender = base.RequestID{Client: a.w.rng.Uint64(), Number: base.RequestNumberAt(a.w.trueMS())}
	message.Start = history.NewStart(message.Value)
	note := func(o timeline.Outcome) {
		if o == timeline.Done {
			a.digest.sent = append(a.digest.sent, string(message.Value))
		}
	}
	a.send(message, func(o timeline.Outcome) {
		note(o)
		a.w.after(a.w.between(0, 200*time.Millisecond), func() { a.send(message, note) })
	})
}

func (a *workflowAttempt) continueDigest(job *timeline.JobView) {
	w := a.w
	reload := func() { a.load(a.continueDigest) }
	switch {
	case job == nil:
		w.after(w.backoff(), reload)
		return
	case job.Status.Ended():
		a.digest.succeeded = a.digest.succeeded || job.Status == timeline.StatusSucceeded
		a.ack(a.delivery.Event.MessageID, a.delivery, false) // This tells the other checkers of the end.
		return
	case job.Cancelling:
		a.cleanUp()
		return
	}
	stored := slices.IndexFunc(job.Steps, func(e timeline.Entry) bool { return e.Name == digestStep })
	if stored >= 0 {
		count, _ := strconv.Atoi(string(job.Steps[stored].Value))
		a.finishDigest(job, count)
		return
	}
	step := a.newWrite(timeline.ActionStep, digestStep, 0)
	step.Value = []byte(strconv.Itoa(len(job.Signals)))
	a.send(step, func(o timeline.Outcome) {
		if o != timeline.Expired {
			reload()
		}
	})
}

// finishDigest ends a run that has read its first `count` messages.
func (a *workflowAttempt) finishDigest(job *timeline.JobView, count int) {
	w, id := a.w, a.delivery.Event.MessageID
	finish := a.newWrite(timeline.ActionFinish, "", 0)
	finish.Finish = new(timeline.Finish)
	if first, err := history.Decode(job.Steps[0].Value); err == nil {
		finish.Finish.Run = first.Restart.Run
		if string(first.Restart.Args) != string(job.Signals[0].Value) {
			w.violated("E15: the digest %s has restarted with %s for the message %s",
				id, first.Restart.Args, job.Signals[0].Value)
		}
	}
	for i, message := range entryValues(job.Signals[:count]) {
		if run, read := a.digest.readBy[message]; read && run != finish.Finish.Run {
			w.violated("E15: the runs %d and %d of the digest %s have read %s", run, finish.Finish.Run, id, message)
		}
		a.digest.readBy[message] = finish.Finish.Run
		finish.Finish.Signals = append(finish.Finish.Signals, uint32(i))
	}
	a.sendToDigest()
	a.send(finish, func(o timeline.Outcome) {
		switch o {
		case timeline.Restarted:
			w.count.SignalRestarts++
			a.send(finish, func(again timeline.Outcome) {
				if again == timeline.Done || again == timeline.Restarted {
					w.violated("E15: a resent finish of the digest %s has the outcome %d", id, again)
				}
			})
		case timeline.Done, timeline.Already:
			a.load(a.endDigest)
		case timeline.Expired:
		default:
			w.violated("E15: the finish of the digest %s has the outcome %d", id, o)
		}
	})
}

// endDigest notes the job's end. If it has not ended, a later delivery has replaced this one.
func (a *workflowAttempt) endDigest(job *timeline.JobView) {
	if job == nil {
		a.w.after(a.w.backoff(), func() { a.load(a.endDigest) })
	} else if job.Status.Ended() {
		a.continueDigest(job)
	}
}

// checkDigest checks that a digest that has succeeded has read all acknowledged messages.
func (w *World) checkDigest(id string, d *digest) {
	if d == nil || !d.succeeded || w.load.events.waived[id] {
		return
	}
	for _, message := range d.sent {
		if _, read := d.readBy[message]; !read {
			w.violated("E15: the digest %s has ended without reading %s", id, message)
		}
	}
}
