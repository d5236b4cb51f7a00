package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Preparation is what a transaction wants to do in partitions of a range. First ask Tried, then
// Locked, then Refused, and then Mark.
type Preparation struct {
	view    storage.View
	clock   base.Timestamp
	policy  *base.TopicPolicy
	items   []Item   // by partition
	targets []target // what they are about
}

// target is what an item is about.
type target struct {
	event    base.Position // that exists already, pending or due; else zero
	mutable  bool          // the event can still be cancelled, moved and replaced
	lockKeys [][]byte      // keys of the marks of all else
}

// Prepare looks at what items are about, which are in their order by partition. clock is the
// range's clock. Every error is fatal.
func Prepare(v storage.View, clock base.Timestamp, policy *base.TopicPolicy, items []Item) (*Preparation, error) {
	t := &Preparation{view: v, clock: clock, policy: policy, items: items, targets: make([]target, len(items))}
	var p *partition
	for i := range items {
		if p == nil || p.id != items[i].Partition {
			p = newPartition(items[i].Partition)
		}
		var err error
		if t.targets[i], err = t.findTarget(p, &items[i]); err != nil {
			return nil, fatal(err)
		}
	}
	return t, nil
}

// each calls f for each partition with its items, and with what these are about.
func (t *Preparation) each(f func(*partition, []Item, []target) error) error {
	for from := 0; from < len(t.items); {
		to, id := from+1, t.items[from].Partition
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

// AlreadyApplied returns when an earlier attempt of a request took effect; 0 if none did. If one
// was refused for an item, so are all later ones.
func (t *Preparation) AlreadyApplied(id base.RequestID) (at base.Timestamp, err error) {
	if id == (base.RequestID{}) {
		return 0, nil
	}
	err = t.each(func(p *partition, _ []Item, _ []target) error {
		value, ok, err := t.view.Get(p.requestKey(&Part{Request: id}))
		if !ok || at != 0 || err != nil {
			return err
		}
		var cause *fault.Error
		if at, cause, err = decodeEnded(p.id, value); cause != nil {
			return cause
		}
		return err
	})
	return at, err
}

// Locked returns a fault of kind Locked if another transaction has marked what one of the items is
// about, or works for the same request.
func (t *Preparation) Locked(id base.RequestID) error {
	return t.each(func(p *partition, _ []Item, targets []target) error {
		if err := p.locked(t.view, p.requestLockKeys(id)...); err != nil {
			return err
		}
		for i := range targets {
			if err := p.locked(t.view, append(targets[i].lockKeys, p.eventLockKey(targets[i].event))...); err != nil {
				return err
			}
		}
		return nil
	})
}

// lockedFor returns a fault of kind Locked if a transaction has marked what a plain command is
// about. Every other error is fatal.
func lockedFor(v storage.View, clock base.Timestamp, items []Item) error {
	t, err := Prepare(v, clock, nil, items)
	if err != nil {
		return err
	}
	if err = t.Locked(base.RequestID{}); fault.KindOf(err) == fault.Locked {
		return err
	}
	return fatal(err)
}

// findTarget finds out what an item is about.
func (t *Preparation) findTarget(p *partition, it *Item) (a target, err error) {
	if it.Ack != nil {
		if !plant.On(plant.AcksUnmarked) {
			a.lockKeys = [][]byte{p.ackLockKey(it.Ack.Group, it.Ack.Position)}
		}
		return a, nil
	}
	if it.Decide != nil {
		a.event, a.mutable = it.Decide.Position, true
		return a, nil
	}
	name := func(id string, key []byte) {
		if id != "" && !plant.On(plant.IDsUnmarked) {
			a.lockKeys = append(a.lockKeys, p.idLockKey(id))
		}
		if len(key) > 0 && !plant.On(plant.KeysUnmarked) {
			a.lockKeys = append(a.lockKeys, p.orderingLockKey(key))
		}
	}
	ref, key := it.ref()
	name(ref.MessageID, key)
	if it.Publish != nil && !it.Publish.Replace {
		return a, nil
	}
	pos, value, _, err := p.find(t.view, t.clock.Millis(), ref)
	if value == nil || err != nil {
		return a, err
	}
	ev, err := decodeEvent(pos, value)
	name(ev.MessageID, ev.OrderingKey)
	a.event, a.mutable = pos, ev.mutable(t.clock.Millis())
	if it.IfPending && ev.Flags&FlagCancelled != 0 {
		a.mutable = false
	}
	return a, err
}

// ref returns the name of the event that an item is about, and the ordering key of one that it
// publishes.
func (it *Item) ref() (ref *Ref, key []byte) {
	switch {
	case it.Publish != nil:
		return &Ref{MessageID: it.Publish.MessageID}, it.Publish.OrderingKey
	case it.Cancel != nil:
		return it.Cancel, nil
	default:
		return &it.Move.Event, nil
	}
}

// Rejected returns a fault of kind ItemRefused if an item cannot be done. A record tells later
// attempts of the request.
func (t *Preparation) Rejected(id base.RequestID) error {
	named := id != (base.RequestID{})
	return t.each(func(p *partition, items []Item, targets []target) error {
		if err := rejectDuplicateTargets(items, targets); err != nil {
			return err
		}
		f, err := t.validatePartition(p, items)
		if err != nil || f == nil {
			return fatal(err)
		}
		if named && !plant.On(plant.ItemRefusalForgotten) {
			if err := t.view.Set(p.requestKey(&Part{Request: id}), appendEnded(nil, 0, f)); err != nil {
				return fatal(err)
			}
		}
		return f
	})
}

// rejectDuplicateTargets refuses two items about one event, which name it differently.
func rejectDuplicateTargets(items []Item, targets []target) error {
	seen := make(map[base.Position]uint32)
	for i := range items {
		if at := targets[i].event; at != (base.Position{}) {
			if before, twice := seen[at]; twice {
				return fault.New(fault.Invalid, "items %d and %d of the transaction are about one event",
					before, items[i].Index)
			}
			seen[at] = items[i].Index
		}
	}
	return nil
}

// validatePartition says why the first item of a partition that cannot be done is refused, by the code of the
// plain commands. It writes nothing.
func (t *Preparation) validatePartition(p *partition, items []Item) (*fault.Error, error) {
	a := publisher{editor: editor{v: readOnly{t.view}, policy: t.policy, clockMS: t.clock.Millis()}}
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
			f, err = a.validatePublish(it)
		case it.Decide != nil:
			f, err = a.validateDecision(it)
		case it.Ack == nil && !it.IfPending:
			f, err = a.validateChange(it)
		}
		if f != nil || err != nil {
			return f, err
		}
	}
	if plant.On(plant.AcksUnjudged) {
		return nil, nil
	}
	return validateAcks(a.v, p.id, a.clockMS, items)
}

func published(items []Item) (events []NewEvent) {
	for i := range items {
		if items[i].Publish != nil {
			events = append(events, *items[i].Publish)
		}
	}
	return events
}

func (a *publisher) validatePublish(it *Item) (*fault.Error, error) {
	j, err := a.evaluate(it.Publish, true)
	switch {
	case err != nil:
		return nil, err
	case j.result.Rejection != nil:
		f := it.rejection(uint8(j.result.Outcome), j.result.Rejection, "the event is not published")
		f.Item.LastSeq = j.result.LastSeq
		return f, nil
	case j.result.Outcome == 0:
		a.reserve(it.Publish, &j)
	}
	return nil, nil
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
		return it.rejection(uint8(c.Result), nil, "there is no such event"), nil
	case ResultAlreadyCancelled:
		return it.rejection(uint8(c.Result), nil, "the event was cancelled before"), nil
	case ResultDue:
		return it.rejection(uint8(c.Result), nil, "the event is due, so it stays"), nil
	}
	if it.Move != nil {
		moved := it.Move.apply(&ev)
		if f := a.check(&moved, false); f != nil {
			return it.rejection(0, f, "the event is not moved"), nil
		}
	}
	return nil, nil
}

// validateAcks judges the acks of each group at once, as a plain settle does.
func validateAcks(v storage.View, id base.PartitionID, clockMS int64, items []Item) (*fault.Error, error) {
	for _, batch := range acksOf(id, items) {
		out := make([]Outcome, batch.Len())
		if err := settleBatch(v, clockMS, &Settle{}, &batch.SettleBatch, out); err != nil {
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
	Already:  "the event was settled before",
	NotFound: "there is no such due event, or no such group",
	Full:     "the group's window of acks has no room",
	Expired:  "the event was delivered again since, or the group was reset",
}

// ackBatch is the acks of a group in a partition with their items.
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
		b.Acks, b.Attempts, b.items = append(b.Acks, it.Ack.Position), append(b.Attempts, it.Ack.Attempt),
			append(b.items, it)
	}
	return list
}

// rejection returns the fault of an item that cannot be done. answer is that of the plain command,
// and why may be nil.
func (it *Item) rejection(result uint8, cause *fault.Error, text string) *fault.Error {
	f := fault.New(fault.ItemRefused, "%s", text)
	f.Item = &fault.Item{Index: it.Index, Result: result}
	if cause != nil {
		f.Text += ": " + cause.Text
		f.Remedy, f.Item.Reason = cause.Remedy, cause.Kind
	}
	return f
}

// Mark writes the intents of a transaction, and returns the number of their records. Every error is
// fatal.
func (t *Preparation) Mark(by base.Holder) (records uint64, err error) {
	err = t.each(func(p *partition, items []Item, targets []target) error {
		in := intent{by: by, items: make([]intentItem, len(items))}
		in.by.Key = p.logical
		var marks [][]byte
		if !plant.On(plant.AttemptsUnmarked) {
			marks = p.requestLockKeys(by.Request)
		}
		shared := len(p.prefix(keys.FamilyIntent))
		for i := range items {
			at := targets[i].event
			in.items[i].Item, marks = items[i], append(marks, targets[i].lockKeys...)
			if !targets[i].mutable {
				continue // a late replacement is a new event, and a late cancel does nothing
			}
			in.items[i].at = at
			if !plant.On(plant.EventsUnmarked) {
				marks = append(marks, p.eventLockKey(at))
			}
		}
		slices.SortFunc(marks, bytes.Compare)
		marks = slices.CompactFunc(marks, bytes.Equal)
		value := appendLock(nil, by.Attempt, false)
		for _, key := range marks {
			if err := t.view.Set(key, value); err != nil {
				return err
			}
			in.lockKeys = append(in.lockKeys, key[shared:])
		}
		records += in.records()
		return t.view.Set(p.intentKey(by.Attempt), appendIntent(nil, &in))
	})
	return records, fatal(err)
}
