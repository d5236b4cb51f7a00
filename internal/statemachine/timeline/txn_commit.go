package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// Ending finishes one attempt of a transaction in one range. It commits or aborts the write intents
// that the attempt's prewrite has stored there.
type Ending struct {
	Env
	Attempt   base.Attempt
	Committed base.Timestamp // the commit timestamp; 0 if the attempt was aborted
}

// Ended describes the effects of committing or aborting one write intent. The range's leader uses
// it to update its in-memory state.
type Ended struct {
	Partition base.PartitionID
	Placed    []base.Position // positions of the events that were published or moved
	New       int             // number of published events
	Bytes     int             // total size of the published events
	Acked     []SettleBatch   // the acks that took effect
	Cancelled []Changed       // the results of cancelling events that were already due
	Guarded   bool            // some of the events in Placed may have guards
	Records   RecordEffects
}

// In commits or aborts this attempt's write intents within the given span. It returns the effects
// of each intent, and the number of intent and lock records that it deleted.
//
// A commit cannot be rejected at this stage. The prewrite has already validated the operations, and
// the locks have prevented conflicting changes since then. Any error is therefore fatal.
func (e *Ending) In(span base.Span) (ended []Ended, records uint64, err error) {
	var found []*partition
	var intents []intent
	err = e.visitOwn(span, func(p *partition, in *intent) {
		if e.Committed == 0 || in.by.At <= e.Committed {
			found = append(found, p)
			intents = append(intents, *in)
		}
	})
	if err != nil {
		return nil, 0, fatal(err)
	}
	for i, p := range found {
		done := Ended{Partition: p.id}
		if err := e.end(p, &intents[i], &done); err != nil {
			return nil, 0, fatal(err)
		}
		ended = append(ended, done)
		records += intents[i].records()
	}
	return ended, records, nil
}

// visitOwn calls f for each intent of the attempt in a span. Most spans are a single partition, and
// need only a point read. A scan decodes the intents of all concurrent transactions.
func (e *Ending) visitOwn(span base.Span, f func(*partition, *intent)) error {
	if id, single := singlePartition(span); single {
		p := newPartition(id)
		in, ok, err := p.readIntent(e.v, e.Attempt)
		if err != nil {
			return err
		}
		if ok {
			f(p, &in)
		}
		return nil
	}
	return visitIntents(e.v, span, func(p *partition, in *intent) (bool, error) {
		if in.by.Attempt == e.Attempt {
			f(p, in)
		}
		return true, nil
	})
}

// singlePartition reports whether a span starts at a partition and contains no other.
func singlePartition(span base.Span) (id base.PartitionID, single bool) {
	id, err := keys.DecodePartition(span.Start)
	if err != nil {
		return id, false
	}
	own := keys.PartitionSpan(id.Topic, id.Partition, id.Partition+1)
	return id, span.ContainsKey(span.Start) && own.Contains(span)
}

func (e *Ending) end(p *partition, in *intent, done *Ended) error {
	acks, err := e.unlock(p, in)
	if err != nil {
		return err
	}
	if e.Committed == 0 {
		return nil
	}
	var replaced []CancelResults
	a := newPublisher(e.ReportingCancels(&replaced), e.Committed)
	if err := a.open(p.id); err != nil {
		return err
	}
	if err := a.changes(in.items, done); err != nil {
		return err
	}
	for _, c := range replaced {
		done.Cancelled = append(done.Cancelled, c.Changes...)
	}
	done.Guarded = slices.ContainsFunc(in.items, func(it intentItem) bool {
		return it.Move != nil || (it.Publish != nil && len(it.Publish.OnlyIf) > 0)
	})
	done.Records, err = e.commitRecordWrites(in.items)
	if err != nil {
		return err
	}
	for i := range acks {
		b, err := settlePrepared(e.Env, &acks[i].SettleBatch)
		if err != nil {
			return err
		}
		done.Acked = append(done.Acked, b)
	}
	if in.by.Request == (base.RequestID{}) {
		return nil
	}
	return e.v.Set(p.requestKey(&Part{Request: in.by.Request}), appendEnded(nil, e.Committed, nil))
}

// unlock deletes a transaction's write intent and its locks. It returns the acks in the intent,
// except those whose consumer group has been reset or deleted since the prewrite.
//
// After a group reset, another transaction may have locked the same event in order to ack it.
// unlock leaves that lock in place.
func (e *Ending) unlock(p *partition, in *intent) ([]*ackBatch, error) {
	var acks []Item
	var others map[string]bool // keys of the locks that other transaction attempts now hold
	for i := range in.items {
		it := &in.items[i].Item
		if it.Ack == nil {
			continue
		}
		key := p.ackLockKey(it.Ack.Group, it.Ack.Position)
		of, counts, err := p.readLock(e.v, key)
		if err != nil {
			return nil, err
		}
		switch {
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
		if err := e.v.Delete(key); err != nil {
			return nil, err
		}
	}
	return acksOf(p.id, acks), e.v.Delete(p.intentKey(in.by.Attempt))
}

// changes applies the event operations of a committed write intent, except for acks. It adds the
// events that it publishes or reschedules to *done.
func (a *publisher) changes(items []intentItem, done *Ended) (err error) {
	// old[i] is the stored event that items[i] refers to
	old := make([]Event, len(items))
	sizes := make([]int, len(items))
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
		if it.Cancel != nil {
			if err := a.forgetOrigin(it.Cancel); err != nil {
				return err
			}
		}
		cancelsDeadTask := it.Publish != nil && !it.Publish.Replace
		if cancelsDeadTask {
			if err := a.recordLapse(it.at); err != nil {
				return err
			}
		}
		if it.IfUnfinished || cancelsDeadTask {
			c, err := a.cancelLocked(it)
			if err != nil {
				return err
			}
			done.Cancelled = append(done.Cancelled, c)
			if c.Result != ResultCancelling && it.at.DueMS <= a.clockMS {
				due = append(due, it.at)
			}
			continue
		}
		var ok bool
		old[i], sizes[i], ok, err = a.read(it.at)
		if err != nil {
			return err
		}
		if !ok {
			return fault.New(fault.Corrupt,
				"a transaction's pending change (intent) in partition %v refers to a missing event at %v",
				a.p.id, it.at)
		}
		if it.Move != nil {
			named = append(named, NewEvent{MessageID: old[i].MessageID, OrderingKey: old[i].OrderingKey})
		}
		if it.Cancel != nil {
			if err := a.releaseID(a.nameOf(old[i].MessageID, old[i].OrderingKey), it.at, &old[i]); err != nil {
				return err
			}
		}
		if it.Decide != nil {
			decided = true
		} else if it.at.DueMS <= a.clockMS {
			due = append(due, it.at)
		}
	}
	if err := a.findTaken(named); err != nil {
		return err
	}
	for i := range items {
		it := &items[i]
		ev := &old[i]
		if it.Publish != nil && a.isLateDuplicate(it.Publish) {
			continue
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
			removed := *ev
			*ev = Event{
				Handle:      ev.Handle,
				Flags:       to.flags(),
				MessageID:   to.MessageID,
				OrderingKey: to.OrderingKey,
				Headers:     to.Headers,
				OnlyIf:      to.OnlyIf,
			}
			a.countExpiryFrom(to.DueMS, ev)
			if to.Replace && a.rules.newestWins {
				if err := a.replaceAtCommit(ev, &removed); err != nil {
					return err
				}
			}
		case it.Move != nil:
			to = it.Move.apply(ev)
		default:
			continue
		}
		if err := a.place(ev, &to); err != nil {
			return err
		}
		done.Placed = append(done.Placed, ev.Position)
		if it.Publish != nil {
			done.New++
			done.Bytes += to.Contents()
		}
	}
	if err := a.writeTaken(); err != nil {
		return err
	}
	if err := a.close(); err != nil {
		return err
	}
	if len(due) == 0 && !decided {
		return nil
	}
	return a.releaseGroups(due) // a group's cursor may have been waiting at an event that is now removed or decided
}

// cancelLocked cancels the event that an item has locked, as the command would.
func (a *publisher) cancelLocked(it *intentItem) (Changed, error) {
	byID := it.Cancel != nil && it.Cancel.MessageID != ""
	return a.cancelEvent(&Ref{Position: it.at}, byID)
}

// isLateDuplicate reports whether a committed publish is a duplicate that its prewrite has left in
// the intent. No gateway of the previous release lets a prewrite do that, and from KeyedIDLevel no
// prewrite can.
func (a *publisher) isLateDuplicate(e *NewEvent) bool {
	if a.rules.keyedIDs {
		return false
	}
	_, taken := a.taken[a.nameOf(e.MessageID, nil)]
	return taken && !e.ignoresWindow()
}

// place writes an event that a transaction publishes or reschedules. If the event specifies a delay
// instead of a due time, the delay counts from the commit timestamp.
func (a *publisher) place(ev *Event, to *NewEvent) error {
	if to.DueMS == 0 && to.DelayMS > 0 {
		to.DueMS = min(a.revision.Millis()+min(to.DelayMS, MaxDueMS), MaxDueMS)
	}
	ev.Revision = a.revision
	ev.Payload = to.Payload
	due := dueMS(a.clockMS, to)
	if err := a.add(due, ev); err != nil {
		return err
	}
	if ev.MessageID == "" {
		return nil
	}
	name := a.nameOf(ev.MessageID, ev.OrderingKey)
	if err := a.free(name); err != nil {
		return err
	}
	a.take(name, max(due, a.clockMS+a.policy.Window()), ev)
	return nil
}

// settlePrepared applies acks that a transaction's prewrite has already validated. It returns the
// acks that took effect.
func settlePrepared(env Env, b *SettleBatch) (done SettleBatch, err error) {
	done = *b
	done.Acks = nil
	p := newPartition(b.Partition)
	g, ok, err := p.readGroup(env.v, b.Group)
	if err != nil {
		return done, err
	}
	if !ok || g.Deleted() {
		return done, nil
	}
	s := newSettler(env, p, &g)
	s.prevalidated = true
	s.mayHaveLocks = false // A committed ack counts even if a cancel has locked its event since.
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
