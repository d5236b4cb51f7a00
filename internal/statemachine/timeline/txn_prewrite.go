package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// Preparation runs the first phase (prewrite) of a two-phase commit for the event operations in one
// range. Call its methods in this order: AlreadyApplied, Locked, Rejected, Mark.
type Preparation struct {
	Env
	items   []Item   // sorted by partition
	targets []target // targets[i] belongs to items[i]

}

// target identifies everything that one transaction item must lock.
type target struct {
	event     base.Position // the existing event, pending or due; zero if there is none
	mutable   bool          // the event can still be cancelled, moved or replaced
	lockKeys  [][]byte      // additional locks that the item needs, on message IDs, ordering keys and acks
	duplicate bool          // the item publishes an event whose message ID is taken; set by Rejected
	signalled base.Position // the handle of the event to which the item sends a signal

	name        jobName // that of the job which the item publishes, cancels or moves
	workflow    bool    // the existing event starts a workflow
	successor   bool    // the existing event has predecessors
	freesID     bool    // a cancel of the existing event would free its ID
	afterCancel *target // the earlier cancel that frees the name of a publish
	deadTask    bool    // the publish cancels the existing event; set by Rejected
	replacesDue bool    // the publish replaces a due job that has not ended; set by Rejected
}

// Prepare looks up the events that a transaction's operations (items) refer to, and the locks that
// they need. It writes nothing. The caller must sort the items by partition. Every error is fatal.
func Prepare(env Env, items []Item) (*Preparation, error) {
	t := &Preparation{Env: env, items: items, targets: make([]target, len(items))}
	var p *partition
	for i := range items {
		if p == nil || p.id != items[i].Partition {
			p = newPartition(items[i].Partition)
		}
		var err error
		t.targets[i], err = t.findTarget(p, &items[i])
		if err != nil {
			return nil, fatal(err)
		}
	}
	if !t.rules.keyedIDs {
		return t, nil
	}
	return t, t.each(t.pairCancels)
}

// each calls f once for each partition, with that partition's items and their targets.
func (t *Preparation) each(f func(*partition, []Item, []target) error) error {
	for from := 0; from < len(t.items); {
		to := from + 1
		id := t.items[from].Partition
		for to < len(t.items) && t.items[to].Partition == id {
			to++
		}
		if err := f(newPartition(id), t.items[from:to], t.targets[from:to]); err != nil {
			return err
		}
		from = to
	}
	return nil
}

// AlreadyApplied checks whether an earlier attempt of the request has been decided. If that attempt
// committed, it returns the commit timestamp. If one of that attempt's items was rejected, it
// returns the same rejection again. Otherwise it returns 0 and no error.
func (t *Preparation) AlreadyApplied(id base.RequestID) (at base.Timestamp, err error) {
	if id == (base.RequestID{}) {
		return 0, nil
	}
	err = t.each(func(p *partition, _ []Item, _ []target) error {
		value, ok, err := t.v.Get(p.requestKey(&Part{Request: id}))
		if err != nil {
			return err
		}
		if !ok || at != 0 {
			return nil
		}
		var cause *fault.Error
		at, cause, err = decodeEnded(p.id, value)
		if err != nil {
			return err
		}
		if cause != nil {
			return cause
		}
		return nil
	})
	return at, err
}

// Locked returns a fault.Locked error if another transaction holds a lock that one of the items
// needs. It returns the same error if another attempt of this request is in progress.
func (t *Preparation) Locked(id base.RequestID) error {
	return t.each(func(p *partition, items []Item, targets []target) error {
		if err := p.locked(t.v, p.requestLockKeys(id)...); err != nil {
			return err
		}
		for i := range targets {
			event := targets[i].event
			if ack := items[i].Ack; ack != nil && t.rules.keepJobs {
				event = ack.Position // Another transaction may be cancelling it.
			}
			if err := p.locked(t.v, append(targets[i].lockKeys, p.eventLockKey(event))...); err != nil {
				return err
			}
		}
		return nil
	})
}

// findTarget looks up the event that an item changes, and collects the other locks that the item
// needs.
func (t *Preparation) findTarget(p *partition, it *Item) (a target, err error) {
	if it.Ack != nil {
		a.lockKeys = [][]byte{p.ackLockKey(it.Ack.Group, it.Ack.Position)}
		return a, nil
	}
	if it.Record != nil {
		return t.recordTarget(p, it.Record)
	}
	if it.Decide != nil {
		a.event = it.Decide.Position
		a.mutable = true
		return a, nil
	}
	name := func(id string, key []byte) {
		if id != "" {
			a.lockKeys = append(a.lockKeys, p.idLockKey(id))
		}
		if len(key) > 0 {
			a.lockKeys = append(a.lockKeys, p.orderingLockKey(key))
		}
	}
	ref, key := it.ref()
	ref = t.atLevel(ref)
	name(ref.MessageID, key)
	a.name = ref.name()
	if it.Publish != nil && !it.Publish.Replace {
		return a, nil
	}
	find := p.find
	if (t.rules.keepJobs && it.Publish == nil) || t.rules.newestWins {
		find = p.findJobToChange
	}
	pos, value, taken, err := find(t.v, t.clockMS, ref)
	if err != nil {
		return a, err
	}
	if value == nil {
		if taken && it.IfUnfinished && t.rules.keyedIDs {
			a.event = pos // A publish can follow the cancel of a job that was already cancelled.
		}
		return a, nil
	}
	ev, err := decodeEvent(pos, value)
	if err != nil {
		return a, err
	}
	name(ev.MessageID, ev.OrderingKey)
	a.name = t.nameOf(ev.MessageID, ev.OrderingKey)
	a.workflow = IsWorkflow(ev.Headers)
	a.successor = len(ev.Predecessors) > 0
	a.event = pos
	a.mutable = ev.mutable(t.clockMS)
	if it.IfPending && ev.Flags&FlagCancelled != 0 {
		a.mutable = false
	}
	if it.Cancel != nil {
		a.freesID, err = t.cancelFreesID(p, &ev)
	}
	return a, err
}

// ref identifies the event that the item publishes, cancels or reschedules. For a publish, it also
// returns the event's ordering key.
func (it *Item) ref() (ref *Ref, key []byte) {
	switch {
	case it.Publish != nil:
		ref = &Ref{MessageID: it.Publish.MessageID}
		if ref.MessageID != "" {
			ref.KeyDigest = KeyDigest(it.Publish.OrderingKey)
		}
		return ref, it.Publish.OrderingKey
	case it.Cancel != nil:
		return it.Cancel, nil
	default:
		return &it.Move.Event, nil
	}
}

// FixOutcomes returns the outcome of each item that publishes an event, and 0 for the others. Call
// it between Rejected and Mark.
//
// The locks preserve these outcomes until the commit, except that a message ID can expire. A
// duplicate therefore becomes an item that keeps its locks but does nothing.
func (t *Preparation) FixOutcomes() []PublishOutcome {
	outcomes := make([]PublishOutcome, len(t.items))
	t.items = slices.Clone(t.items)
	for i := range t.items {
		switch it := &t.items[i]; {
		case it.Publish == nil:
		case t.targets[i].duplicate:
			outcomes[i] = OutcomeDuplicate
			it.dropPublish()
		case t.targets[i].mutable || t.targets[i].replacesDue:
			outcomes[i] = OutcomeReplaced
		default:
			outcomes[i] = OutcomePublished
		}
	}
	return outcomes
}

// commitMissesDuplicate reports whether the commit would publish an event although it is a
// duplicate. The commit never searches for unfinished jobs.
func (t *Preparation) commitMissesDuplicate(e *NewEvent) bool {
	return t.rules.keyedIDs || t.yieldsToUnfinished(e)
}

// dropPublish turns a publish into an item that does nothing.
func (it *Item) dropPublish() {
	it.Cancel = &Ref{MessageID: it.Publish.MessageID}
	it.IfPending = true
	it.Publish = nil
}

// Mark writes the transaction's intents and locks, and returns the number of records written. Every
// error is fatal.
func (t *Preparation) Mark(by base.Holder) (records uint64, err error) {
	err = t.each(func(p *partition, items []Item, targets []target) error {
		in := intent{by: by, items: make([]intentItem, len(items))}
		in.by.Key = p.logical
		marks := p.requestLockKeys(by.Request)
		shared := len(p.prefix(keys.FamilyIntent))
		for i := range items {
			at := targets[i].event
			in.items[i].Item = items[i]
			marks = append(marks, targets[i].lockKeys...)
			if targets[i].duplicate && items[i].Publish != nil && t.commitMissesDuplicate(items[i].Publish) {
				in.items[i].dropPublish()
			}
			if handle := targets[i].signalled; handle != (base.Position{}) { // The event may move meanwhile.
				in.items[i].Record = new(*items[i].Record)
				in.items[i].Record.Event = Ref{Position: handle}
			}
			// In an intent, IfUnfinished means that the event was already due at the prewrite, or
			// has predecessors, which are.
			reachesDue := !targets[i].mutable || targets[i].successor
			cancelsDue := items[i].IfUnfinished && reachesDue && at != base.Position{}
			in.items[i].IfUnfinished = cancelsDue
			if !targets[i].mutable && !cancelsDue && !targets[i].deadTask {
				continue // no pending event needs a lock: the item adds an event, acks one, or does nothing
			}
			in.items[i].at = at
			marks = append(marks, p.eventLockKey(at))
		}
		slices.SortFunc(marks, bytes.Compare)
		marks = slices.CompactFunc(marks, bytes.Equal)
		value := appendLock(nil, by.Attempt, false)
		for _, key := range marks {
			if err := t.v.Set(key, value); err != nil {
				return err
			}
			in.lockKeys = append(in.lockKeys, key[shared:])
		}
		records += in.records()
		return t.v.Set(p.intentKey(by.Attempt), appendIntent(nil, &in))
	})
	return records, fatal(err)
}
