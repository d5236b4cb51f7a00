package timeline

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Rejected validates the items, and returns a fault.ItemRefused error for the first one that cannot
// be applied. It records that rejection under the request ID, so that retries of the request get
// the same result.
func (t *Preparation) Rejected(id base.RequestID) error {
	named := id != (base.RequestID{})
	if !t.rules.keyedIDs { // The gateway may have heard of the finalization before the leader.
		if err := validateItems(t.items, t.rules); err != nil {
			return err
		}
	}
	return t.each(func(p *partition, items []Item, targets []target) error {
		if err := rejectDuplicateTargets(items, targets); err != nil {
			return err
		}
		f, err := t.validatePartition(p, items, targets)
		if err != nil {
			return fatal(err)
		}
		if f == nil {
			return nil
		}
		if named {
			if err := t.v.Set(p.requestKey(&Part{Request: id}), appendEnded(nil, 0, f)); err != nil {
				return fatal(err)
			}
		}
		return f
	})
}

// rejectDuplicateTargets returns an error if two items refer to the same event in different ways,
// for example by message ID and by position.
func rejectDuplicateTargets(items []Item, targets []target) error {
	seen := make(map[base.Position]uint32)
	for i := range items {
		if at := targets[i].event; at != (base.Position{}) {
			if before, twice := seen[at]; twice {
				return fault.New(fault.Invalid, "items %d and %d of the transaction refer to the same event",
					before, items[i].Index)
			}
			seen[at] = items[i].Index
		}
	}
	return nil
}

// dryRun returns an environment that discards all writes.
func (t *Preparation) dryRun() Env {
	env := t.Env
	env.v = readOnly{t.v}
	env.mayHaveLocks = false // The outcome Locked would hide a reason for rejecting an item.
	return env
}

// validatePartition validates a transaction's items in one partition, and returns the first
// rejection or nil. It does so with a dry run: it applies each item as a standalone command would,
// but discards the writes.
func (t *Preparation) validatePartition(p *partition, items []Item, targets []target) (*fault.Error, error) {
	a := newPublisher(t.dryRun(), 0)
	if err := a.open(p.id); err != nil {
		return nil, err
	}
	if err := a.findTaken(published(items)); err != nil {
		return nil, err
	}
	if err := a.openQuota(); err != nil {
		return nil, err
	}
	for i := range items {
		it := &items[i]
		var f *fault.Error
		var err error
		switch {
		case it.Publish != nil:
			f, err = a.validatePublish(it, &targets[i])
		case it.Record != nil:
			f, err = t.validateRecordWrite(it)
		case it.Decide != nil:
			f, err = a.validateDecision(it)
		case it.Ack == nil && !it.IfPending:
			f, err = a.validateChange(it)
		}
		if err != nil {
			return nil, err
		}
		if f != nil {
			return f, nil
		}
	}
	return validateAcks(a.Env, p.id, items)
}

func published(items []Item) (events []NewEvent) {
	for i := range items {
		if items[i].Publish != nil {
			events = append(events, *items[i].Publish)
		}
	}
	return events
}

func (a *publisher) validatePublish(it *Item, to *target) (*fault.Error, error) {
	if to.afterCancel != nil {
		f, err := a.assumeCancelled(to.afterCancel)
		if err != nil {
			return nil, err
		}
		if f != nil {
			return it.rejection(uint8(OutcomeRejected), f, "cannot publish the event"), nil
		}
	}
	j, err := a.evaluate(it.Publish, true)
	if err != nil {
		return nil, err
	}
	switch {
	case j.result.Rejection != nil:
		f := it.rejection(uint8(j.result.Outcome), j.result.Rejection, "cannot publish the event")
		f.Item.LastSeq = j.result.LastSeq
		return f, nil
	case j.result.Outcome == 0:
		a.reserve(&j)
	}
	if j.deadTask != (base.Position{}) {
		to.event = j.deadTask
		to.deadTask = true
	}
	to.duplicate = j.result.Outcome == OutcomeDuplicate
	if it.Publish.Replace && a.rules.newestWins && !to.mutable {
		to.replacesDue, err = a.wouldReplace(j.name)
	}
	return nil, err
}

func (a *publisher) validateChange(it *Item) (*fault.Error, error) {
	ref, _ := it.ref()
	ev, size, c, err := a.changeable(ref)
	if err != nil {
		return nil, err
	}
	if size > 0 && !ev.mutable(a.clockMS) {
		c.Result = ResultDue
	}
	switch c.Result {
	case ResultNotFound:
		return it.rejection(uint8(c.Result), nil, "the event does not exist"), nil
	case ResultAlreadyCancelled:
		return it.rejection(uint8(c.Result), nil, "the event is already cancelled"), nil
	case ResultDue:
		return it.rejection(uint8(c.Result), nil,
			"the event is already due, so a transaction cannot cancel or move it"), nil
	}
	if it.Move != nil {
		moved := it.Move.apply(&ev)
		f := a.check(&moved, false)
		if f == nil && a.rules.growthNeedsQuota {
			f = a.admit(it.Move.growth(&ev))
		}
		if f != nil {
			return it.rejection(0, f, "cannot move the event"), nil
		}
	}
	return nil, nil
}

// validateAcks checks a transaction's acks in the same way as a Settle command, which records acks
// outside transactions. It checks the acks of each group together, and returns the first rejection
// or nil. The caller must pass the environment of a dry run.
func validateAcks(env Env, id base.PartitionID, items []Item) (*fault.Error, error) {
	for _, batch := range acksOf(id, items) {
		out := make([]Outcome, batch.Len())
		if err := settleBatch(env, &batch.SettleBatch, out); err != nil {
			return nil, err
		}
		for i, o := range out {
			if text := ackRejections[o]; text != "" {
				return batch.items[i].rejection(uint8(o), nil, text), nil
			}
		}
	}
	return nil, nil
}

var ackRejections = map[Outcome]string{
	Already:  "the event was already acked, nacked or cancelled",
	Dead:     "the event is in the group's dead-letter queue",
	NotFound: "the event does not exist or is not due, or the group does not exist",
	Full:     "the group's window of out-of-order acks is full",
	Expired:  "the delivery has expired: the event was redelivered or the group was reset",
}

// ackBatch holds a transaction's acks for one consumer group in one partition. For each ack, it
// also records the Item that contained it.
type ackBatch struct {
	SettleBatch
	items []*Item
}

func acksOf(id base.PartitionID, items []Item) (list []*ackBatch) {
	for i := range items {
		it := &items[i]
		if it.Ack == nil {
			continue
		}
		at := slices.IndexFunc(list, func(b *ackBatch) bool {
			return b.Group == it.Ack.Group && b.Generation == it.Ack.Generation
		})
		if at < 0 {
			at = len(list)
			list = append(list, &ackBatch{
				SettleBatch: SettleBatch{Partition: id, Group: it.Ack.Group, Generation: it.Ack.Generation},
			})
		}
		b := list[at]
		b.Acks = append(b.Acks, it.Ack.Position)
		b.Attempts = append(b.Attempts, it.Ack.Attempt)
		b.items = append(b.items, it)
	}
	return list
}

// rejection builds the fault.ItemRefused error for the item. The argument `result` is the outcome
// that the operation would have had outside a transaction. The argument `cause` is optional.
func (it *Item) rejection(result uint8, cause *fault.Error, text string) *fault.Error {
	f := fault.New(fault.ItemRefused, "%s", text)
	f.Item = &fault.Item{Index: it.Index, Result: result}
	if cause != nil {
		f.Text += ": " + cause.Text
		f.Remedy = cause.Remedy
		f.Item.Reason = cause.Kind
	}
	return f
}
