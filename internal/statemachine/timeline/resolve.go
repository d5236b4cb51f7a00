package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Ending ends what an attempt intends to do in a range.
type Ending struct {
	View      storage.View
	Clock     base.Timestamp // of the range
	Policy    *base.TopicPolicy
	Attempt   base.Attempt
	Committed base.Timestamp // 0: the attempt was aborted
}

// Ended says what became of an intent, for the range's orderer.
type Ended struct {
	Partition base.PartitionID
	Placed    []base.Position // of events that are new, or have moved
	New       int             // events that were published
	Bytes     int             // of these
	Acked     []SettleBatch   // the acks that took effect
	Guarded   bool            // some of those that were placed may have guards
}

// In ends the intents in a span, and returns the number of records that are gone. The effects of a
// committed attempt never fail: its preparation has judged them, and since then nobody else changed
// what they are about. Every error is fatal.
func (e *Ending) In(span base.Span) (ended []Ended, records uint64, err error) {
	var found []*partition
	var intents []intent
	err = visitIntents(e.View, span, func(p *partition, in *intent) (bool, error) {
		if in.by.Attempt == e.Attempt && (e.Committed == 0 || in.by.At <= e.Committed) {
			found, intents = append(found, p), append(intents, *in)
		}
		return true, nil
	})
	for i := 0; i < len(found) && err == nil; i++ {
		done := Ended{Partition: found[i].id}
		err = e.end(found[i], &intents[i], &done)
		ended, records = append(ended, done), records+intents[i].records()
	}
	return ended, records, fatal(err)
}

func (e *Ending) end(p *partition, in *intent, done *Ended) error {
	acks, err := e.unlock(p, in)
	if err != nil || e.Committed == 0 {
		return err
	}
	a := publisher{editor: editor{v: e.View, policy: e.Policy, clockMS: e.Clock.Millis()}, revision: e.Committed}
	if err := a.open(p.id); err != nil {
		return err
	}
	if err := a.changes(in.items, done); err != nil {
		return err
	}
	done.Guarded = slices.ContainsFunc(in.items, func(it intentItem) bool {
		return it.Move != nil || it.Publish != nil && len(it.Publish.OnlyIf) > 0
	})
	for i := range acks {
		b, err := settlePrepared(e.View, a.clockMS, &acks[i].SettleBatch)
		if err != nil {
			return err
		}
		done.Acked = append(done.Acked, b)
	}
	if in.by.Request == (base.RequestID{}) || plant.On(plant.PublishesForgotten) {
		return nil
	}
	return e.View.Set(p.requestKey(&Part{Request: in.by.Request}), appendEnded(nil, e.Committed, nil))
}

// unlock removes an intent with its marks, and returns its acks, but for those whose group was
// reset or deleted since. After a reset, another transaction may ack the same event, and then the
// mark is its.
func (e *Ending) unlock(p *partition, in *intent) ([]*ackBatch, error) {
	var acks []Item
	var others map[string]bool // marks of other attempts
	for i := range in.items {
		it := &in.items[i].Item
		if it.Ack == nil {
			continue
		}
		key := p.ackLockKey(it.Ack.Group, it.Ack.Position)
		of, counts, err := p.readLock(e.View, key)
		switch {
		case err != nil:
			return nil, err
		case of != in.by.Attempt:
			if others == nil {
				others = make(map[string]bool)
			}
			others[string(key)] = true
		case counts:
			acks = append(acks, *it)
		}
	}
	prefix := bytes.Clone(p.prefix(keys.FamilyIntent))
	for _, mark := range in.lockKeys {
		key := append(prefix[:len(prefix):len(prefix)], mark...)
		if others[string(key)] {
			continue
		}
		if err := e.View.Delete(key); err != nil {
			return nil, err
		}
	}
	return acksOf(p.id, acks), e.View.Delete(p.intentKey(in.by.Attempt))
}

// changes publishes, cancels and moves events, and notes which are new or have moved.
func (a *publisher) changes(items []intentItem, done *Ended) (err error) {
	old, sizes := make([]Event, len(items)), make([]int, len(items)) // the events that are taken out
	var named []NewEvent
	var due []base.Position
	decided := false
	for i := range items {
		it := &items[i]
		if it.Publish != nil {
			named = append(named, *it.Publish)
		}
		if it.at == (base.Position{}) {
			continue
		}
		ok := false
		if old[i], sizes[i], ok, err = a.read(it.at); err != nil {
			return err
		}
		if !ok {
			return fault.New(fault.Corrupt, "partition %v does not have the marked event at %v", a.p.id, it.at)
		}
		if it.Move != nil {
			named = append(named, NewEvent{MessageID: old[i].MessageID})
		}
		if decided = decided || it.Decide != nil; it.Decide == nil && it.at.DueMS <= a.clockMS {
			due = append(due, it.at)
		}
	}
	if err := a.findTaken(named); err != nil {
		return err
	}
	for i := range items {
		it, ev := &items[i], &old[i]
		if it.Publish != nil {
			if _, taken := a.taken[it.Publish.MessageID]; taken && !it.Publish.Replace {
				continue // it was published before
			}
		}
		if it.Decide != nil {
			if err := a.decide(ev, sizes[i], it.Decide.Skip); err != nil {
				return err
			}
			continue
		}
		if sizes[i] > 0 {
			if err := a.remove(ev, sizes[i]); err != nil {
				return err
			}
		}
		var to NewEvent
		switch {
		case it.Publish != nil:
			to = *it.Publish
			*ev = Event{
				Handle:      ev.Handle,
				Flags:       to.flags(),
				MessageID:   to.MessageID,
				OrderingKey: to.OrderingKey,
				Headers:     to.Headers,
				OnlyIf:      to.OnlyIf,
			}
		case it.Move != nil:
			to = it.Move.apply(ev)
		default:
			continue
		}
		if err := a.place(ev, &to); err != nil {
			return err
		}
		if done.Placed = append(done.Placed, ev.Position); it.Publish != nil {
			done.New, done.Bytes = done.New+1, done.Bytes+to.Contents()
		}
	}
	if err := a.writeTaken(); err != nil {
		return err
	}
	if err := a.close(); err != nil || len(due) == 0 && !decided {
		return err
	}
	return a.releaseGroups(due) // cursors may have waited for them
}

// place writes an event anew, where a transaction wants it. A delay counts from the commit.
func (a *publisher) place(ev *Event, to *NewEvent) error {
	if to.DueMS == 0 && to.DelayMS > 0 {
		to.DueMS = min(a.revision.Millis()+min(to.DelayMS, MaxDueMS), MaxDueMS)
	}
	ev.Revision, ev.Payload = a.revision, to.Payload
	due := dueMS(a.clockMS, to)
	if err := a.add(due, ev); err != nil || ev.MessageID == "" {
		return err
	}
	if err := a.free(ev.MessageID); err != nil {
		return err
	}
	a.take(ev.MessageID, max(due, a.clockMS+a.policy.Window()), located{ev.Position, ev.Handle})
	return nil
}

// settlePrepared settles acks that were judged before, and returns those that had an effect.
func settlePrepared(v storage.View, clockMS int64, b *SettleBatch) (done SettleBatch, err error) {
	done = *b
	done.Acks = nil
	p := newPartition(b.Partition)
	g, ok, err := p.readGroup(v, b.Group)
	if err != nil || !ok || g.Deleted() {
		return done, err
	}
	s := settler{v: v, p: p, g: g, clockMS: clockMS, prevalidated: true, marks: &positions{}}
	out := make([]Outcome, len(b.Acks))
	if err := s.settle(b, out); err != nil {
		return done, err
	}
	for i, o := range out {
		if o == Done {
			done.Acks = append(done.Acks, b.Acks[i])
		}
	}
	return done, nil
}

// appendEnded appends the record of a request that took effect in a transaction, or was refused for
// an item.
func appendEnded(b []byte, at base.Timestamp, cause *fault.Error) []byte {
	return codec.AppendFault(codec.AppendNumbers(append(b, endedFormat), uint64(at)), cause)
}

// decodeEnded returns when the request took effect, or why it was refused.
func decodeEnded(p base.PartitionID, value []byte) (at base.Timestamp, cause *fault.Error, err error) {
	r := codec.NewReader(value)
	r.Format(endedFormat, "the record of a transaction's request")
	at, cause = base.Timestamp(r.Uvarint()), r.Fault()
	if (at == 0) != (cause != nil) {
		r.Fail("it took effect at %d, and has the fault %v", at, cause)
	}
	if err := r.End("the record of a transaction's request"); err != nil {
		return 0, nil, decodeError(err, "partition %v", p)
	}
	return at, cause, nil
}
