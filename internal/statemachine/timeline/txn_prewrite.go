package timeline

import (
	"bytes"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Preparation runs the first phase (prewrite) of a two-phase commit for the event operations in one
// range. Call its methods in this order: AlreadyApplied, Locked, Rejected, Mark.
type Preparation struct {
	ReportDead bool // see Settle.ReportDead
	CheckQuota bool // a move with a larger payload needs quota; depends on the feature level
	Workflows  bool // the range has reached WorkflowLevel

	view    storage.View
	clock   base.Timestamp
	policy  *base.TopicPolicy
	items   []Item   // sorted by partition
	targets []target // targets[i] belongs to items[i]

	keepJobs bool // the range has reached WaitingLevel
}

// target identifies everything that one transaction item must lock.
type target struct {
	event     base.Position // the existing event, pending or due; zero if there is none
	mutable   bool          // the event can still be cancelled, moved or replaced
	lockKeys  [][]byte      // additional locks that the item needs, on message IDs, ordering keys and acks
	duplicate bool          // the item publishes an event whose message ID is taken; set by Rejected
	signalled base.Position // the handle of the event to which the item sends a signal
}

// Prepare looks up the events that a transaction's operations (items) refer to, and the locks that
// they need. It writes nothing. The caller must sort the items by partition. The argument `clock`
// is the range's replicated current time, and keepJobs is set from WaitingLevel on. Every error is
// fatal.
func Prepare(
	v storage.View, clock base.Timestamp, policy *base.TopicPolicy, keepJobs bool, items []Item,
) (*Preparation, error) {
	t := &Preparation{view: v, clock: clock, policy: policy, items: items, targets: make([]target, len(items))}
	t.keepJobs = keepJobs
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

// each calls f once for each partition, with that partition's items and their targets.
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

// AlreadyApplied checks whether an earlier attempt of the request has been decided. If that attempt
// committed, it returns the commit timestamp. If one of that attempt's items was rejected, it
// returns the same rejection again. Otherwise it returns 0 and no error.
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

// Locked returns a fault.Locked error if another transaction holds a lock that one of the items
// needs. It returns the same error if another attempt of this request is in progress.
func (t *Preparation) Locked(id base.RequestID) error {
	return t.each(func(p *partition, items []Item, targets []target) error {
		if err := p.locked(t.view, p.requestLockKeys(id)...); err != nil {
			return err
		}
		for i := range targets {
			event := targets[i].event
			if ack := items[i].Ack; ack != nil && t.keepJobs {
				event = ack.Position // Another transaction may be cancelling it.
			}
			if err := p.locked(t.view, append(targets[i].lockKeys, p.eventLockKey(event))...); err != nil {
				return err
			}
		}
		return nil
	})
}

// lockedFor is the lock check for non-transactional commands. It returns a fault.Locked error if a
// transaction holds a lock that one of the items needs. Every other error is fatal.
func lockedFor(v storage.View, clock base.Timestamp, keepJobs bool, items []Item) error {
	t, err := Prepare(v, clock, nil, keepJobs, items)
	if err != nil {
		return err
	}
	if err = t.Locked(base.RequestID{}); fault.KindOf(err) == fault.Locked {
		return err
	}
	return fatal(err)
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
		a.event, a.mutable = it.Decide.Position, true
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
	name(ref.MessageID, key)
	if it.Publish != nil && !it.Publish.Replace {
		return a, nil
	}
	find := p.find
	if t.keepJobs && it.Publish == nil {
		find = p.findJob
	}
	pos, value, _, err := find(t.view, t.clock.Millis(), ref)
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

// ref identifies the event that the item publishes, cancels or reschedules. For a publish, it also
// returns the event's ordering key.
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

// Rejected validates the items, and returns a fault.ItemRefused error for the first one that cannot
// be applied. It records that rejection under the request ID, so that retries of the request get
// the same result.
func (t *Preparation) Rejected(id base.RequestID) error {
	named := id != (base.RequestID{})
	return t.each(func(p *partition, items []Item, targets []target) error {
		if err := rejectDuplicateTargets(items, targets); err != nil {
			return err
		}
		f, err := t.validatePartition(p, items, targets)
		if err != nil || f == nil {
			return fatal(err)
		}
		if named {
			if err := t.view.Set(p.requestKey(&Part{Request: id}), appendEnded(nil, 0, f)); err != nil {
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

// validatePartition validates a transaction's items in one partition, and returns the first
// rejection or nil. It does so with a dry run: it applies each item as a standalone command would,
// but discards the writes.
func (t *Preparation) validatePartition(p *partition, items []Item, targets []target) (*fault.Error, error) {
	a := publisher{editor: editor{v: readOnly{t.view}, policy: t.policy, clockMS: t.clock.Millis()}}
	a.keepJobs, a.workflows = t.keepJobs, t.Workflows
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
			f, err = a.validateChange(it, t.CheckQuota)
		}
		if f != nil || err != nil {
			return f, err
		}
	}
	return t.validateAcks(a.v, p.id, items)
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
	j, err := a.evaluate(it.Publish, true)
	switch {
	case err != nil:
		return nil, err
	case j.result.Rejection != nil:
		f := it.rejection(uint8(j.result.Outcome), j.result.Rejection, "cannot publish the event")
		f.Item.LastSeq = j.result.LastSeq
		return f, nil
	case j.result.Outcome == 0:
		a.reserve(it.Publish, &j)
	}
	to.duplicate = j.result.Outcome == OutcomeDuplicate
	return nil, nil
}

func (a *publisher) validateChange(it *Item, checkQuota bool) (*fault.Error, error) {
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
		if f == nil && checkQuota {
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
// or nil. The caller must pass a storage view that discards writes.
func (t *Preparation) validateAcks(v storage.View, id base.PartitionID, items []Item) (*fault.Error, error) {
	of := &Settle{ReportDead: t.ReportDead}
	for _, batch := range acksOf(id, items) {
		out := make([]Outcome, batch.Len())
		if err := settleBatch(v, t.clock.Millis(), of, &batch.SettleBatch, out); err != nil {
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
		b.Acks, b.Attempts, b.items = append(b.Acks, it.Ack.Position), append(b.Attempts, it.Ack.Attempt),
			append(b.items, it)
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
		f.Remedy, f.Item.Reason = cause.Remedy, cause.Kind
	}
	return f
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
		case t.targets[i].mutable:
			outcomes[i] = OutcomeReplaced
		default:
			outcomes[i] = OutcomePublished
		}
	}
	return outcomes
}

// dropPublish turns a publish into an item that does nothing.
func (it *Item) dropPublish() {
	it.Cancel, it.IfPending = &Ref{MessageID: it.Publish.MessageID}, true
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
			in.items[i].Item, marks = items[i], append(marks, targets[i].lockKeys...)
			if e := items[i].Publish; e != nil && targets[i].duplicate && t.Workflows && IsWorkflow(e.Headers) {
				in.items[i].dropPublish() // The commit does not search for expired IDs.
			}
			if handle := targets[i].signalled; handle != (base.Position{}) { // The event may move meanwhile.
				in.items[i].Record = new(*items[i].Record)
				in.items[i].Record.Event = Ref{Position: handle}
			}
			// In an intent, IfUnfinished means that the event was already due at the prewrite.
			cancelsDue := items[i].IfUnfinished && !targets[i].mutable && at != base.Position{}
			in.items[i].IfUnfinished = cancelsDue
			if !targets[i].mutable && !cancelsDue {
				continue // no pending event needs a lock: the item adds an event, acks one, or does nothing
			}
			in.items[i].at = at
			marks = append(marks, p.eventLockKey(at))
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
