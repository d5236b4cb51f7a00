package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Publish is the command that adds events to topic partitions. All of those partitions must be in
// the same range.
type Publish struct {
	Batches []Batch
}

// Batch holds the events that one publish command adds to one partition.
type Batch struct {
	Partition base.PartitionID
	Events    []NewEvent
	// Parts records which request each event came from. It divides the slice Events into
	// consecutive groups, one per Part. Parts is nil if the events belong to no request.
	Parts []Part
}

// Part is a sequence of consecutive events in a Batch that come from the same request.
// Deduplication works on whole parts. Every attempt of a request is divided into the same parts, so
// each part is applied only once (K10).
type Part struct {
	Request base.RequestID // zero if the part is never retried
	First   uint32         // index that this part's first event has in the original request
	Events  uint32         // number of events in this part of the batch
	Atomic  bool           // publish all of the events or none
	// New is set if no earlier attempt of the request can have been applied. The state machine then
	// skips the deduplication lookup. The field is not encoded in the command.
	New bool
}

// Published is the result of publishing one NewEvent. A Publish command returns its results in the
// same order as its events, batch by batch.
type Published struct {
	Outcome PublishOutcome
	// Position is the event's position, or zero if the event was rejected. For a duplicate, it is
	// the position of the earlier event with the same message ID.
	Position base.Position
	Handle   base.Position // the event's original position, which still identifies it after a reschedule
	// LastSeq is set for OutcomeConflict. It is the sequence number of the ordering key's last
	// event, or -1 if the key has no event.
	LastSeq   int64
	Rejection *fault.Error // the reason for OutcomeConflict or OutcomeRejected
}

// PublishOutcome is the outcome of publishing a NewEvent. The values are stored on disk; never
// renumber them.
type PublishOutcome uint8

// These are the possible outcomes of publishing an event.
const (
	OutcomePublished PublishOutcome = 1 // the event was added
	OutcomeDuplicate PublishOutcome = 2 // an earlier event has the same message ID; nothing was changed
	OutcomeReplaced  PublishOutcome = 3 // the event replaced an unfinished event with the same message ID
	OutcomeConflict  PublishOutcome = 4 // the ordering key's last event is not the one that NewEvent.LastSeq expects
	OutcomeRejected  PublishOutcome = 5 // the event was rejected; see Published.Rejection
)

// ApplyPublish publishes the events of p and returns one result for each, in order. An invalid
// event is rejected without affecting the others. The exception is an atomic request, whose events
// are all rejected together. Any returned error is fatal.
//
// The parameter `revision` is stored with each event.
func ApplyPublish(env Env, revision base.Timestamp, p *Publish) ([]Published, error) {
	n := 0
	for i := range p.Batches {
		n += len(p.Batches[i].Events)
	}
	a := newPublisher(env, revision)
	a.results = make([]Published, 0, n)
	for i := range p.Batches {
		if err := a.batch(&p.Batches[i]); err != nil {
			return nil, fatal(err)
		}
	}
	return a.results, nil
}

// publisher holds the state for applying one publish command. The commands that reschedule events
// or apply transactions use it too.
type publisher struct {
	editor
	revision base.Timestamp
	results  []Published
	names    []jobName           // sorted names of the events with message IDs
	taken    map[jobName]takenID // deduplication entries, including those from this command
	expired  []expiredID         // not written yet
	last     lastName
	quota    quota
	freed    []base.Position // due events that the command has replaced or cancelled; cursors may wait at them
}

func newPublisher(env Env, revision base.Timestamp) publisher {
	return publisher{editor: newEditor(env), revision: revision}
}

func (a *publisher) batch(b *Batch) error {
	if err := a.open(b.Partition); err != nil {
		return err
	}
	if err := a.expireDedupRecords(); err != nil {
		return err
	}
	if err := a.findTaken(b.Events); err != nil {
		return err
	}
	if err := a.openQuota(); err != nil {
		return err
	}
	events := b.Events
	for i := range b.Parts {
		n := int(b.Parts[i].Events)
		if err := a.publishOnce(&b.Parts[i], events[:n]); err != nil {
			return err
		}
		events = events[n:]
	}
	if _, err := a.unlessLocked(false, events); err != nil {
		return err
	}
	if err := a.writeTaken(); err != nil {
		return err
	}
	if len(a.freed) > 0 {
		if err := a.releaseGroups(a.freed); err != nil {
			return err
		}
		a.freed = nil
	}
	return a.close()
}

// unlessLocked publishes one Part: the events that one request adds to a batch. It first checks
// whether a transaction has locked the message ID or ordering key of any event. If so, it rejects
// all of the events and returns false. It cannot publish only some, because a Part has a single
// deduplication record and must be retried as a whole.
func (a *publisher) unlessLocked(atomic bool, events []NewEvent) (done bool, err error) {
	if a.mayHaveLocks {
		items := make([]Item, len(events))
		for i := range events {
			items[i] = Item{Partition: a.p.id, Publish: &events[i]}
		}
		if err := lockedFor(a.Env, items); err != nil {
			if fault.KindOf(err) != fault.Locked {
				return false, err
			}
			for range events {
				a.results = append(a.results, Published{Outcome: OutcomeRejected, Rejection: fault.As(err)})
			}
			return false, nil
		}
	}
	return true, a.part(atomic, events)
}

// part publishes one Part: the events that one request adds to a batch. If `atomic` is true, it
// publishes all of the events or none. It then checks the expect_last condition of every event
// before it writes the first one.
func (a *publisher) part(atomic bool, events []NewEvent) error {
	if atomic {
		if i := a.mixedTasks(events); i >= 0 {
			a.rejectAll(len(events), i, refusal(OtherTask(events[i].MessageID)))
			return nil
		}
		for i := range events {
			j, err := a.evaluate(&events[i], true)
			if err != nil {
				return err
			}
			if j.result.Rejection != nil {
				a.quota.reserved = 0
				a.rejectAll(len(events), i, j.result)
				return nil
			}
			if j.result.Outcome == 0 {
				a.reserve(&j)
			}
		}
		a.quota.reserved = 0
	}
	for i := range events {
		if err := a.event(&events[i], !atomic); err != nil {
			return err
		}
	}
	return nil
}

// rejectAll appends a rejection for each of the n events of an atomic request. The parameter `bad`
// is the index of the event that failed validation, and `cause` is that event's result.
func (a *publisher) rejectAll(n, bad int, cause Published) {
	for i := range n {
		result := cause
		if i != bad && cause.Rejection != nil {
			result = Published{Outcome: OutcomeRejected, Rejection: fault.New(cause.Rejection.Kind,
				"another event in the same atomic request was rejected: %s", cause.Rejection.Text)}
		}
		a.results = append(a.results, result)
	}
}

// evaluation is the result of validating one event, before anything is written.
type evaluation struct {
	result Published // set only if the event is rejected or a duplicate; otherwise Outcome is 0
	dueMS  int64
	taken  takenID // the deduplication entry for the event's message ID; zero if there is none
	growth int64   // bytes that the event adds to the partition; set only if there is a quota

	name      jobName
	mayReject bool
	deadTask  base.Position // the dead or lapsed job that the event cancels; zero if there is none
}

// evaluate decides whether an event will be published, rejected or treated as a duplicate. It
// writes nothing. If the argument `expects` is false, it checks neither the quota nor the event's
// expect_last condition.
func (a *publisher) evaluate(e *NewEvent, expects bool) (j evaluation, err error) {
	if e.RetryAfterMS > 0 {
		j.result = Published{Outcome: OutcomeRejected, Rejection: RateLimited(e.RetryAfterMS)}
		return j, nil
	}
	if f := a.check(e, expects); f != nil {
		j.result = Published{Outcome: OutcomeRejected, Rejection: f}
		return j, nil
	}
	j.dueMS = dueMS(a.clockMS, e)
	if e.MessageID != "" {
		j.name = a.nameOfNew(e)
		j.taken = a.taken[j.name]
		j.mayReject = expects
		if a.rules.keyedIDs {
			err = a.checkHolder(e, &j)
		} else {
			err = a.checkID(e, &j)
		}
		if err != nil || j.result.Outcome != 0 {
			return j, err
		}
	}
	if !expects { // for an atomic request, the checks below have already run
		return j, nil
	}
	if a.quota.share > 0 {
		j.growth, err = a.growth(e, &j.taken)
		if err != nil {
			return j, err
		}
		if f := a.overQuota(j.growth); f != nil {
			j.result = Published{Outcome: OutcomeRejected, Rejection: f}
			return j, nil
		}
	}
	if e.Expects {
		last, err := a.p.lastOf(a.v, e.OrderingKey)
		if err != nil {
			return j, err
		}
		if last != e.LastSeq {
			j.result = conflict(e.LastSeq, last)
		}
	}
	return j, nil
}

// event publishes one event and appends the result to a.results. For a rejected or duplicate event,
// it only appends the result.
func (a *publisher) event(e *NewEvent, expects bool) error {
	j, err := a.evaluate(e, expects)
	if err != nil {
		return err
	}
	if j.result.Outcome != 0 {
		a.results = append(a.results, j.result)
		return nil
	}
	ev := Event{
		Revision:    a.revision,
		Flags:       e.flags(),
		MessageID:   e.MessageID,
		OrderingKey: e.OrderingKey,
		Headers:     e.Headers,
		Payload:     e.Payload,
		OnlyIf:      e.OnlyIf,
	}
	replaced := false
	switch {
	case e.Replace && a.rules.newestWins:
		replaced, err = a.replace(j.name, &ev)
	case j.taken.freeMS == 0:
	case e.Replace:
		ev.Handle, err = a.removeReplaced(j.name, &j.taken)
	default:
		err = a.free(j.name) // The earlier event has ended, and keeps its own handle.
	}
	if err != nil {
		return err
	}
	if err := a.cancelDeadTask(j.deadTask); err != nil {
		return err
	}
	outcome := OutcomePublished
	if replaced || ev.Handle != (base.Position{}) {
		outcome = OutcomeReplaced
	}
	a.countExpiryFrom(e.DueMS, &ev)
	if err := a.add(j.dueMS, &ev); err != nil {
		return err
	}
	a.results = append(a.results, Published{Outcome: outcome, Position: ev.Position, Handle: ev.Handle})
	if e.MessageID == "" {
		return nil
	}
	free := max(j.dueMS, a.clockMS+a.policy.Window())
	if free <= a.clockMS && a.yieldsToUnfinished(e) {
		free = a.clockMS + 1 // The rest of this command would not find an expired ID.
	}
	a.take(j.name, free, &ev)
	return nil
}

// cancelDeadTask cancels the job at pos, unless that is zero. Its dead letters stay.
func (a *publisher) cancelDeadTask(pos base.Position) error {
	if pos == (base.Position{}) {
		return nil
	}
	if err := a.recordLapse(pos); err != nil {
		return err
	}
	c, err := a.cancel(&Ref{Position: pos})
	if err != nil {
		return err
	}
	a.freed = append(a.freed, pos)
	a.report(a.p.id, c)
	return nil
}

// removeReplaced frees a message ID for a replacement event, by deleting the ID's deduplication
// entry. If the old event can still be replaced, removeReplaced also removes that event and returns
// its original position (its handle). Otherwise it returns the zero position.
func (a *publisher) removeReplaced(name jobName, taken *takenID) (handle base.Position, err error) {
	if err := a.free(name); err != nil {
		return handle, err
	}
	old, size, ok, err := a.read(taken.now)
	if err != nil {
		return handle, err
	}
	if !ok || !old.mutable(a.clockMS) { // already cancelled or due
		return handle, nil
	}
	if taken.now.DueMS <= a.clockMS {
		a.freed = append(a.freed, taken.now)
	}
	return old.Handle, a.remove(&old, size)
}
