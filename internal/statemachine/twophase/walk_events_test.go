package twophase_test

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/mutation"
)

// The events of the walk: a topic with two partitions, and a group that gets what falls due.
// Requests publish, cancel, move and ack beside their writes of keys, and plain commands do so
// beside them. Some events have a guard: that there is no key of some name.

const (
	topic = base.TopicID(1)
	group = base.GroupID(4)
)

// place names a due event that the group got.
type place struct {
	partition  base.Partition
	at         base.Position
	generation uint64 // of the group. An ack counts for all until the next reset
}

// acked returns the event of an ack.
func (w *world) acked(p base.PartitionID, a *timeline.Ack) place {
	at := place{partition: p.Partition, at: a.Position}
	for _, began := range w.seen.resets[p.Partition] {
		if began <= a.Generation {
			at.generation = began
		}
	}
	return at
}

// name tells events apart wherever they move: by message id, or by handle if they have none.
type name struct {
	partition base.Partition
	id        string
	handle    base.Position
}

// happened is what clients know of events.
type happened struct {
	plain      []string         // events that were published without a transaction, see nameOfNew
	ids        map[name]string  // message ids by handle
	deliveries []timeline.Item  // acks that members may give
	working    map[place]uint32 // the last delivery of an event that a member has
	orderers   [2]orderer       // that handed out last, by partition
	resets     [2][]uint64      // the generations with which the group began anew
	acked      map[place]string // by whom, as a client was told
	cancelled  map[name]string
	decided    map[name]string
	lists      []*list
}

// orderer is a term of a range.
type orderer struct {
	of   *span
	term int
}

// list is a list of a partition's events.
type list struct {
	partition base.Partition
	start     int // see moment
	events    map[name]bool
}

func partitionOf(n int) base.PartitionID {
	return base.PartitionID{Topic: topic, Partition: base.Partition(n)}
}

func (w *world) addTopic() {
	w.seen = happened{
		ids: map[name]string{}, working: map[place]uint32{}, acked: map[place]string{}, cancelled: map[name]string{},
		decided: map[name]string{},
	}
	w.add(0, keys.PartitionSpan(topic, 0, 2))
	r := w.ranges[len(w.ranges)-1]
	r.state.Descriptor.Topic = topic
	c := &timeline.CreateGroup{
		Group: group, Start: timeline.Start{Rule: timeline.StartEarliest},
		Partitions: []base.PartitionID{partitionOf(0), partitionOf(1)},
	}
	c.Policy = timeline.Policy{Version: 1, Mode: timeline.Mode(1 + w.r.IntN(2))}.WithDefaults()
	w.ordered = c.Policy.Mode == timeline.Ordered
	w.apply(r, command.Header{Kind: command.KindCreateGroup, SpanEpoch: 1, Timestamp: w.fetch()}, c)
	for p := range 2 {
		b := timeline.Batch{Partition: partitionOf(p)}
		for n := range w.r.IntN(4) {
			e := w.event(fmt.Sprintf("first %d/", p), n)
			b.Events = append(b.Events, e)
			w.seen.plain = append(w.seen.plain, nameOfNew(b.Partition, &e))
		}
		w.apply(r, command.Header{Kind: command.KindPublish, SpanEpoch: 1, Timestamp: w.fetch()},
			&timeline.Publish{Batches: []timeline.Batch{b}})
	}
}

// An ID always has the same key and seed, so it is published only once, even after a cancel.
var (
	keyOfID = map[string][]byte{"id 1": []byte("x")}
	oneSeed = []timeline.Header{{Name: timeline.HeaderSeed, Value: []byte("step")}}
)

// event returns a new event. Some have an ordering key, a message id, a due time, and a guard.
func (w *world) event(by string, n int) (e timeline.NewEvent) {
	e.Payload, e.OrderingKey = fmt.Appendf(nil, "%s%d", by, n), []byte([]string{"", "x", "x", "y"}[w.r.IntN(4)])
	if w.r.IntN(3) > 0 {
		e.DueMS = w.now.Millis() + int64(w.r.IntN(40))
	}
	if w.r.IntN(2) == 0 {
		e.MessageID = fmt.Sprintf("id %d", w.r.IntN(2))
		e.OrderingKey = keyOfID[e.MessageID]
		e.Headers = oneSeed
	}
	if w.r.IntN(5) == 0 {
		e.OnlyIf = []byte(w.pick(1)[0])
	}
	return e
}

// events returns all events of a partition.
func (w *world) events(p base.PartitionID) (list []timeline.Event) {
	_, err := timeline.ScanDue(w.view, p, base.Position{}, timeline.MaxDueMS, 0, 0, func(e timeline.Event) bool {
		if list = append(list, e); e.MessageID != "" {
			w.seen.ids[name{partition: p.Partition, handle: e.Handle}] = e.MessageID
		}
		return true
	})
	if err != nil {
		w.fail("%v", err)
	}
	return list
}

// nameOfNew names an event by what its publisher knows. Of those with one message id, there is one.
func nameOfNew(p base.PartitionID, e *timeline.NewEvent) string {
	if e.MessageID != "" {
		return fmt.Sprint(p, e.MessageID)
	}
	return string(e.Payload)
}

func (w *world) nameOf(p base.PartitionID, ref *timeline.Ref) name {
	if ref.MessageID != "" {
		return name{partition: p.Partition, id: ref.MessageID}
	}
	of := name{partition: p.Partition, handle: ref.Position}
	if id := w.seen.ids[of]; id != "" {
		return name{partition: p.Partition, id: id}
	}
	return of
}

func (w *world) nameOfEvent(p base.PartitionID, e *timeline.Event) name {
	return w.nameOf(p, &timeline.Ref{MessageID: e.MessageID, Position: e.Handle})
}

// items returns what a request does to events, each of another one.
func (w *world) items(by string) (items []timeline.Item) {
	w.handOut()
	for n := range 1 + w.r.IntN(2) {
		p := partitionOf(w.r.IntN(2))
		it := timeline.Item{Index: uint32(n), Partition: p}
		id := fmt.Sprintf("id %d", w.r.IntN(2))
		ref := timeline.Ref{MessageID: id, KeyDigest: timeline.KeyDigest(keyOfID[id])}
		if list := w.events(p); len(list) > 0 && w.r.IntN(4) > 0 {
			ref = timeline.Ref{Position: list[w.r.IntN(len(list))].Handle}
		}
		switch kind := w.r.IntN(4); {
		case kind == 0 && len(w.seen.deliveries) > 0:
			it = w.seen.deliveries[len(w.seen.deliveries)-1-w.r.IntN(min(3, len(w.seen.deliveries)))]
			it.Index = uint32(n)
		case kind == 1:
			it.Cancel = &ref
		case kind == 2:
			it.Move = &timeline.Move{Event: ref, DueMS: w.now.Millis() + int64(w.r.IntN(40))}
		default:
			e := w.event(by, n)
			it.Publish = &e
		}
		if n > 0 && w.reusesID(&items[0], &it) {
			continue
		}
		if items = append(items, it); timeline.ValidateItems(items, timeline.Level) != nil {
			items = items[:len(items)-1]
		}
	}
	slices.SortStableFunc(items, func(a, b timeline.Item) int {
		return int(a.Partition.Partition) - int(b.Partition.Partition)
	})
	return items
}

// reusesID reports whether the second item publishes the ID that the first one frees. The judge
// expects only one event with each ID.
func (w *world) reusesID(first, second *timeline.Item) bool {
	if first.Cancel == nil || second.Publish == nil || second.Publish.MessageID == "" {
		return false
	}
	published := name{partition: second.Partition.Partition, id: second.Publish.MessageID}
	return w.nameOf(first.Partition, first.Cancel) == published
}

// group cuts items where another range begins.
func (w *world) group(items []timeline.Item) (parts [][]timeline.Item) {
	var last *span
	for _, it := range items {
		if r := w.owner(keys.Partition(it.Partition)); r != last {
			parts, last = append(parts, nil), r
		}
		parts[len(parts)-1] = append(parts[len(parts)-1], it)
	}
	return parts
}

// handOut gives a due event to a member, as an orderer does that knows only what is stored.
func (w *world) handOut() {
	p := partitionOf(w.r.IntN(2))
	r := w.owner(keys.Partition(p))
	// it ends what earlier orderers handed out
	if by := (orderer{r, r.term}); w.ordered && w.seen.orderers[p.Partition] != by {
		w.seen.orderers[p.Partition] = by
		o := &timeline.OpenGroup{Partitions: []timeline.GroupPartition{{Partition: p, Group: group}}}
		w.apply(r, command.Header{Kind: command.KindOpenGroup, SpanEpoch: r.state.Descriptor.SpanEpoch}, o)
	}
	g, ok, err := timeline.ReadGroup(w.view, p, group)
	if !ok || err != nil {
		w.fail("the group is %v, %v", ok, err)
		return
	}
	until, waits := r.state.Clock.Millis(), map[string]bool{}
	if !mutation.On(mutation.DeliveredByRangeClock) {
		until = min(until, w.now.Millis())
	}
	for _, e := range w.events(p) {
		if e.Position.DueMS > until {
			return
		}
		if e.Flags.Withdrawn() || w.standing(p, e.Position) == timeline.Acked {
			continue
		}
		held, err := timeline.Held(w.view, p, group, e.Position)
		if err != nil {
			w.fail("%v", err)
		}
		at := place{p.Partition, e.Position, g.Generation}
		_, works := w.seen.working[at]
		key := string(e.OrderingKey)
		switch {
		case held && !mutation.On(mutation.MarkedEventDelivered), e.Undecided() &&
			!mutation.On(mutation.GuardIgnored), w.ordered &&
			waits[key]:
		case works && w.r.IntN(4) == 0:
			w.failedDelivery(at, timeline.FailureLost)
		case w.r.IntN(6) == 0:
			w.failedDelivery(at, timeline.FailureAside)
		case works && w.ordered:
		case w.r.IntN(3) > 0:
			w.hand(p, &e, at)
			return
		}
		waits[key] = key != ""
	}
}

func (w *world) standing(p base.PartitionID, at base.Position) timeline.DeliveryState {
	f, ok, err := timeline.Find(w.view, p, 0, &timeline.Ref{Position: at})
	if !ok || err != nil || len(f.Groups) != 1 {
		w.fail("the event at %v is %+v, %v, %v", at, f, ok, err)
		return 0
	}
	return f.Groups[0].DeliveryState
}

// hand gives an event to a member.
func (w *world) hand(p base.PartitionID, e *timeline.Event, at place) {
	ack := timeline.Ack{Group: group, Generation: at.generation, Position: e.Position}
	if by := w.seen.acked[w.acked(p, &ack)] + w.seen.cancelled[w.nameOfEvent(p, e)]; by != "" {
		w.fail("event %s is handed out, and %s has settled it", e.Payload, by)
	}
	if e.Position.DueMS > w.now.Millis() || e.Undecided() {
		w.fail("event %s is handed out, due at %d, decided at %d", e.Payload, e.Position.DueMS, e.Decided)
	}
	entry, _, err := timeline.ReadRetry(w.view, p, group, e.Position)
	if err != nil {
		w.fail("%v", err)
	}
	w.count["delivered"]++
	w.log("event %s is handed out", e.Payload)
	ack.Attempt = entry.Deliveries + 1
	w.seen.working[at] = ack.Attempt
	w.seen.deliveries = append(w.seen.deliveries, timeline.Item{Partition: p, Ack: &ack})
}

// failedDelivery has the group get an event once more, or lets its cursor pass one that takes long.
func (w *world) failedDelivery(of place, kind timeline.FailureKind) {
	p := partitionOf(int(of.partition))
	r := w.owner(keys.Partition(p))
	f := timeline.Failure{Position: of.at, Kind: kind, Attempt: w.seen.working[of]}
	b := timeline.SettleBatch{Partition: p, Group: group, Generation: of.generation, Failures: []timeline.Failure{f}}
	h := command.Header{Kind: command.KindSettle, SpanEpoch: r.state.Descriptor.SpanEpoch, Timed: true, Time: w.now}
	res := w.apply(r, h, &timeline.Settle{Batches: []timeline.SettleBatch{b}})
	if kind == timeline.FailureLost && len(res.Outcomes) > 0 && res.Outcomes[0] != timeline.Locked {
		delete(w.seen.working, of)
	}
	w.count[map[timeline.FailureKind]string{timeline.FailureLost: "lost", timeline.FailureAside: "set aside"}[kind]]++
}

// reset has the group get all events of a partition again.
func (w *world) reset() {
	p := partitionOf(w.r.IntN(2))
	r := w.owner(keys.Partition(p))
	w.log("the group begins anew in %v", p)
	w.count["reset"]++
	w.apply(r, command.Header{Kind: command.KindChangeGroup, SpanEpoch: r.state.Descriptor.SpanEpoch},
		&timeline.ChangeGroup{
			Group: group, Partitions: []base.PartitionID{p}, To: timeline.Start{Rule: timeline.StartEarliest},
		})
	g, _, err := timeline.ReadGroup(w.view, p, group)
	if err != nil {
		w.fail("%v", err)
	}
	w.seen.resets[p.Partition] = append(w.seen.resets[p.Partition], g.Generation)
}

// decide begins a transaction that decides about an event with a guard.
func (w *world) decide() {
	p := partitionOf(w.r.IntN(2))
	until := min(w.owner(keys.Partition(p)).state.Clock.Millis(), w.now.Millis())
	err := timeline.UndecidedEvents(w.view, p, until, func(e *timeline.Event) bool {
		if w.r.IntN(2) == 0 {
			return true
		}
		q := &request{
			name: fmt.Sprintf("d%d ", len(w.requests)), reads: []string{string(e.OnlyIf)},
			decides: &place{partition: p.Partition, at: e.Position},
		}
		q.tries = mostTries // another call finds what is left
		w.begin(q)
		return false
	})
	if err != nil {
		w.fail("%v", err)
	}
}

// list lists the events of a partition as they stand once no transaction from before is under way.
func (w *world) list() {
	w.moment++
	p, at := partitionOf(w.r.IntN(2)), w.fetch()
	l := &list{partition: p.Partition, start: w.moment, events: map[name]bool{}}
	var try func()
	try = func() {
		r := w.owner(keys.Partition(p))
		r.promised = max(r.promised, at)
		if err := timeline.Intended(w.view, []base.Span{base.PointSpan(keys.Partition(p))}, at); err != nil {
			if w.calm || w.r.IntN(8) == 0 {
				w.recover(fault.As(err).Holder)
			}
			w.fly(try)
			return
		}
		for _, e := range w.events(p) {
			l.events[w.nameOfEvent(p, &e)] = true
		}
		w.seen.lists = append(w.seen.lists, l)
		w.count["listed"]++
	}
	w.fly(try)
}

// toldItems notes what a client knows from now on.
func (w *world) toldItems(q *request) {
	for _, it := range q.items {
		switch {
		case it.Ack != nil:
			w.ackedBy(q.name, &it)
			w.count["acked"]++
		case it.Cancel != nil:
			once(w, w.seen.cancelled, w.nameOf(it.Partition, it.Cancel), q.name, "cancelled")
			w.count["cancelled"]++
		case it.Decide != nil:
			once(w, w.seen.decided, name{partition: it.Partition.Partition, handle: it.Decide.Position}, q.name,
				"decided")
			w.count["decided"]++
		case it.Move != nil:
			w.count["moved"]++
		default:
			w.count["published"]++
		}
	}
}

func (w *world) ackedBy(who string, it *timeline.Item) {
	once(w, w.seen.acked, w.acked(it.Partition, it.Ack), who, "acked")
	if last := w.seen.working[place{it.Partition.Partition, it.Ack.Position, it.Ack.Generation}]; w.ordered &&
		last != it.Ack.Attempt {
		w.fail("%s acked delivery %d of an event, and the last one is %d", who, it.Ack.Attempt, last)
	}
}

func once[K comparable](w *world, in map[K]string, of K, by, what string) {
	if before := in[of]; before != "" {
		w.fail("%s and %s have both %s an event", before, by, what)
	}
	in[of] = by
}

// notFound is what a client hears that names an event by its message id.
func (w *world) notFound(p base.PartitionID, ref *timeline.Ref, by string, start int) {
	w.count["not found"]++
	if ref.MessageID != "" && w.chance(2) { // the event comes a moment later
		w.publish(p, &timeline.NewEvent{
			MessageID: ref.MessageID, Payload: []byte("late for " + by), DueMS: w.now.Millis() + 40,
			OrderingKey: keyOfID[ref.MessageID], Headers: oneSeed,
		})
	}
	for _, q := range w.requests {
		for _, it := range q.items {
			if q.over && q.at != 0 && q.end < start && it.Publish != nil && it.Partition == p &&
				ref.MessageID != "" && it.Publish.MessageID == ref.MessageID {
				w.fail("%s has published %q, and %s does not find it", q.name, ref.MessageID, by)
			}
		}
	}
}

// refusedItem looks at why a request cannot do one of its items.
func (w *world) refusedItem(q *request, cause *fault.Error) {
	for _, it := range q.items {
		if it.Index == cause.Item.Index && it.Publish == nil && it.Ack == nil && it.Decide == nil &&
			timeline.ChangeResult(cause.Item.Result) == timeline.ResultNotFound {
			ref := it.Cancel
			if it.Move != nil {
				ref = &it.Move.Event
			}
			w.notFound(it.Partition, ref, q.name, q.start)
		}
	}
}

// publish publishes an event without a transaction, unless one has marked its message id or its
// ordering key.
func (w *world) publish(p base.PartitionID, e *timeline.NewEvent) {
	b := timeline.Batch{Partition: p, Events: []timeline.NewEvent{*e}}
	w.order(keys.Partition(p), command.KindPublish, base.RequestAttempt{}, func(*span) any {
		return &timeline.Publish{Batches: []timeline.Batch{b}}
	}, func(res command.Result, _ error) {
		if len(res.Published) > 0 && res.Published[0].Outcome == timeline.OutcomePublished {
			w.seen.plain = append(w.seen.plain, nameOfNew(p, e))
			w.count["published plainly"]++
		}
	})
}

// plainEvents does to events what clients do without a transaction. What is locked is tried again.
func (w *world) plainEvents() {
	w.moment++
	by, start := fmt.Sprintf("p%d ", w.moment), w.moment
	for _, it := range w.items(by) {
		if it.Publish != nil {
			w.publish(it.Partition, it.Publish)
		}
		if it.Cancel == nil && it.Ack == nil {
			continue
		}
		tries := 0
		var try func()
		try = func() {
			again := func() {
				if tries++; tries < 50 {
					w.fly(try)
				}
			}
			key := keys.Partition(it.Partition)
			if it.Cancel != nil {
				w.order(key, command.KindCancel, base.RequestAttempt{}, func(*span) any {
					return &timeline.Cancel{Partition: it.Partition, Events: []timeline.Ref{*it.Cancel}}
				}, func(res command.Result, err error) {
					switch {
					case fault.KindOf(res.Outcome(err)) == fault.Locked:
						again()
					case len(res.Changes) == 0:
					case res.Changes[0].Result == timeline.ResultNotFound:
						w.notFound(it.Partition, it.Cancel, by, start)
					case res.Changes[0].Result == timeline.ResultCancelled:
						once(w, w.seen.cancelled, w.nameOf(it.Partition, it.Cancel), by, "cancelled")
						w.count["cancelled plainly"]++
					}
				})
				return
			}
			b := timeline.SettleBatch{
				Partition: it.Partition, Group: group, Generation: it.Ack.Generation,
				Acks: []base.Position{it.Ack.Position}, Attempts: []uint32{it.Ack.Attempt},
			}
			w.order(key, command.KindSettle, base.RequestAttempt{}, func(*span) any {
				return &timeline.Settle{Batches: []timeline.SettleBatch{b}}
			}, func(res command.Result, err error) {
				if len(res.Outcomes) == 0 {
					return
				}
				switch res.Outcomes[0] {
				case timeline.Locked:
					again()
				case timeline.Done:
					w.ackedBy(by, &it)
					w.count["acked plainly"]++
				}
			})
		}
		w.fly(try)
	}
}
