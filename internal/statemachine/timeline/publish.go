package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// ApplyPublish publishes the events of p and answers each, in order. A bad event refuses only
// itself, or its part if that is atomic. clock is the range's clock after this command raised it;
// stamp becomes the events' revision. Every error is fatal.
func ApplyPublish(
	v storage.View, clock, revision base.Timestamp, policy *base.TopicPolicy, p *Publish,
) ([]Published, error) {
	n := 0
	for i := range p.Batches {
		n += len(p.Batches[i].Events)
	}
	a := publisher{
		editor:       editor{v: v, policy: policy, clockMS: clock.Millis()},
		old:          p.Old,
		mayHaveLocks: p.Marked,
		revision:     revision,
		results:      make([]Published, 0, n),
	}
	for i := range p.Batches {
		if err := a.batch(&p.Batches[i]); err != nil {
			return nil, fatal(err)
		}
	}
	return a.results, nil
}

// publisher carries out one publish command.
type publisher struct {
	editor
	old          bool // see Publish
	mayHaveLocks bool // see Publish
	revision     base.Timestamp
	results      []Published
	ids          []string           // message ids of the events, sorted
	taken        map[string]takenID // those of them that are taken, by others or by this command
	quota        quota
	freed        []base.Position // where events stood that were due and open, and were replaced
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

// publishOnce publishes the events of a part and records the answers, or gives the answers of an earlier
// try.
func (a *publisher) publishOnce(part *Part, events []NewEvent) error {
	if part.Request == (base.RequestID{}) {
		_, err := a.unlessLocked(part.Atomic, events)
		return err
	}
	if !part.New && !plant.On(plant.PublishesForgotten) {
		value, ok, err := a.v.Get(a.p.requestKey(part))
		if err != nil {
			return err
		}
		if ok {
			a.results, err = decodePublishResults(a.p.id, a.results, len(events), value)
			return err
		}
	}
	first := len(a.results)
	if done, err := a.unlessLocked(part.Atomic, events); !done || err != nil {
		return err // a later try finds no record, and publishes them
	}
	a.value = appendPublishResults(a.value[:0], a.results[first:])
	return a.v.Set(a.p.requestKey(part), a.value)
}

// unlessLocked publishes events of one request, unless a transaction has marked the message id or
// the ordering key of one. Then it refuses all, because a request's part has one record.
func (a *publisher) unlessLocked(atomic bool, events []NewEvent) (done bool, err error) {
	if a.mayHaveLocks {
		items := make([]Item, len(events))
		for i := range events {
			items[i] = Item{Partition: a.p.id, Publish: &events[i]}
		}
		if err := lockedFor(a.v, base.TimestampAt(a.clockMS), items); fault.KindOf(err) == fault.Locked {
			for range events {
				a.results = append(a.results, Published{Outcome: OutcomeRejected, Rejection: fault.As(err)})
			}
			return false, nil
		} else if err != nil {
			return false, err
		}
	}
	return true, a.part(atomic, events)
}

// part publishes events of one request. If they are atomic, it publishes all or none; what they
// expect is then compared with what stood before the first.
func (a *publisher) part(atomic bool, events []NewEvent) error {
	if atomic {
		for i := range events {
			j, err := a.evaluate(&events[i], true)
			if err != nil || j.result.Rejection != nil {
				a.quota.reserved = 0
				a.rejectAll(len(events), i, j.result)
				return err
			}
			if j.result.Outcome == 0 {
				a.reserve(&events[i], &j)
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

// rejectAll answers the n events of an atomic part, of which one cannot be published.
func (a *publisher) rejectAll(n, bad int, cause Published) {
	for i := range n {
		result := cause
		if i != bad && cause.Rejection != nil {
			result = Published{Outcome: OutcomeRejected, Rejection: fault.New(cause.Rejection.Kind,
				"another event of the request, which is atomic, could not be published: %s", cause.Rejection.Text)}
		}
		a.results = append(a.results, result)
	}
}

// evaluation is what will become of an event.
type evaluation struct {
	result Published // unless its outcome is 0, this is the answer, and nothing is written
	dueMS  int64
	taken  takenID // the entry of the event's id; zero if the id is free
	growth int64   // by how many bytes the event makes the partition larger, if there is a quota
}

// evaluate says what will become of an event. It writes nothing.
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
		ok := false
		if j.taken, ok = a.taken[e.MessageID]; ok && !e.Replace {
			j.result = Published{Outcome: OutcomeDuplicate, Position: j.taken.now, Handle: j.taken.handle}
			return j, nil
		}
	}
	if !expects { // an atomic part was judged before, as a whole
		return j, nil
	}
	if a.quota.share > 0 {
		if j.growth, err = a.growth(e, &j.taken); err != nil {
			return j, err
		}
		if f := a.overQuota(j.growth); f != nil {
			j.result = Published{Outcome: OutcomeRejected, Rejection: f}
			return j, nil
		}
	}
	if e.Expects {
		last, err := a.p.lastOf(a.v, e.OrderingKey)
		if err == nil && last != e.LastSeq {
			j.result = conflict(e.LastSeq, last)
		}
		return j, err
	}
	return j, nil
}

// event publishes one event, or answers why not.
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
	if j.taken.freeMS != 0 {
		if ev.Handle, err = a.removeReplaced(e.MessageID, &j.taken); err != nil {
			return err
		}
	}
	outcome := OutcomePublished
	if ev.Handle != (base.Position{}) {
		outcome = OutcomeReplaced
	}
	if err := a.add(j.dueMS, &ev); err != nil {
		return err
	}
	a.results = append(a.results, Published{Outcome: outcome, Position: ev.Position, Handle: ev.Handle})
	if e.MessageID == "" {
		return nil
	}
	free := max(j.dueMS, a.clockMS+a.policy.Window())
	if plant.On(plant.IDFreeWhenDue) {
		free = j.dueMS
	}
	a.take(e.MessageID, free, located{ev.Position, ev.Handle})
	return nil
}

// removeReplaced frees a message id that is taken. If its event is pending, or open, replaced removes it
// and returns its handle.
func (a *publisher) removeReplaced(id string, taken *takenID) (handle base.Position, err error) {
	if err := a.free(id); err != nil {
		return handle, err
	}
	old, size, ok, err := a.read(taken.now)
	if !ok || err != nil || !old.mutable(a.clockMS) { // it was cancelled, or is due
		return handle, err
	}
	if taken.now.DueMS <= a.clockMS {
		a.freed = append(a.freed, taken.now)
	}
	return old.Handle, a.remove(&old, size)
}
