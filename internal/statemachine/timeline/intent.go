package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A transaction that is being committed leaves an intent in each partition: what it will do there.
// The intent marks what it is about: events that will be cancelled or moved, events that a group
// acks, ordering keys, message ids, and the request. No other command changes what is marked.
//
// Nobody gets a marked event, and nothing passes it: no cursor, no milestone, and no retention. So
// once the transaction is committed, an event that was pending when it was marked can be taken out
// as if it still were.

// Kinds of key in keys.FamilyIntent. On disk; never renumber.
const (
	kindIntent    = 1 // attempt → intent
	kindEvent     = 2 // position; the values of these and the next ones name the attempt
	kindAck       = 3 // group, position
	kindKey       = 4 // ordering key
	kindMessageID = 5 // message id
	kindRequest   = 6 // request
)

// intent is what an attempt will do in a partition.
type intent struct {
	by       base.Holder
	lockKeys [][]byte // their keys, without what all keys of the partition's intents begin with
	items    []intentItem
}

// intentItem is an item with the event that it changes. No mark of an event's name is needed to find
// it again.
type intentItem struct {
	Item
	at base.Position // of the pending event that is cancelled, moved or replaced; else zero
}

func (p *partition) intentPrefix(kind byte) []byte {
	p.buf = append(p.prefix(keys.FamilyIntent), kind)
	return p.buf
}

func (p *partition) intentKey(of base.Attempt) []byte {
	p.buf = codec.AppendAttempt(p.intentPrefix(kindIntent), of)
	return p.buf
}

// The keys of marks are the caller's to keep.

func (p *partition) eventLockKey(pos base.Position) []byte {
	return bytes.Clone(keys.AppendPosition(p.intentPrefix(kindEvent), pos))
}

func (p *partition) ackLockKey(g base.GroupID, pos base.Position) []byte {
	return bytes.Clone(keys.AppendPosition(keys.AppendOrdered(p.intentPrefix(kindAck), uint64(g)), pos))
}

func (p *partition) orderingLockKey(key []byte) []byte {
	return append(bytes.Clone(p.intentPrefix(kindKey)), key...)
}

func (p *partition) idLockKey(id string) []byte {
	return append(bytes.Clone(p.intentPrefix(kindMessageID)), id...)
}

// requestLockKeys returns no mark for a request without a name: it has no other attempts.
func (p *partition) requestLockKeys(id base.RequestID) [][]byte {
	if id == (base.RequestID{}) {
		return nil
	}
	return [][]byte{codec.AppendRequest(bytes.Clone(p.intentPrefix(kindRequest)), id)}
}

// A mark's value is a format version, whether it still counts, and the attempt. A reset of a group
// voids the marks of its acks.
func appendLock(b []byte, of base.Attempt, void bool) []byte {
	return codec.AppendAttempt(codec.AppendBool(append(b, lockFormat), void), of)
}

func decodeLock(value []byte) (of base.Attempt, void bool, err error) {
	r := codec.NewReader(value)
	r.Format(lockFormat, "a mark")
	void, of = r.Bool(), r.Attempt()
	if err := r.End("a mark"); err != nil {
		return of, false, decodeError(err, "a mark")
	}
	return of, void, nil
}

// readLock reads a mark; ok is false if there is none, or it was voided.
func (p *partition) readLock(r storage.Reader, key []byte) (of base.Attempt, ok bool, err error) {
	value, ok, err := r.Get(key)
	if !ok || err != nil {
		return of, false, err
	}
	of, void, err := decodeLock(value)
	return of, err == nil && !void, err
}

// locked returns a fault of kind Locked if something with these keys of marks is marked.
func (p *partition) locked(r storage.Reader, marks ...[]byte) error {
	for _, key := range marks {
		of, ok, err := p.readLock(r, key)
		if err != nil {
			return err
		}
		if ok {
			return p.lockedBy(r, of)
		}
	}
	return nil
}

// lockedBy returns the fault of somebody who met a mark of an attempt.
func (p *partition) lockedBy(r storage.Reader, of base.Attempt) error {
	in, ok, err := p.readIntent(r, of)
	if err != nil {
		return err
	}
	if !ok {
		return fault.New(fault.Corrupt, "partition %v has a mark without an intent", p.id)
	}
	return in.lockedError()
}

// records returns how many records the intent has, with its marks.
func (in *intent) records() uint64 { return 1 + uint64(len(in.lockKeys)) }

func (in *intent) lockedError() error {
	f := fault.New(fault.Locked, "an event is being changed by a transaction").WithRemedy("try again in a moment")
	by := in.by.Clone()
	f.Holder = &by
	return f
}

func (p *partition) readIntent(r storage.Reader, of base.Attempt) (in intent, ok bool, err error) {
	value, ok, err := r.Get(p.intentKey(of))
	if !ok || err != nil {
		return in, false, err
	}
	in, err = decodeIntent(p.id, value)
	return in, err == nil, err
}

func appendIntent(b []byte, in *intent) []byte {
	b = codec.AppendHolder(append(b, intentFormat), &in.by)
	b = codec.AppendList(b, in.lockKeys, func(b []byte, key *[]byte) []byte { return codec.AppendBytes(b, *key) })
	return codec.AppendList(b, in.items, func(b []byte, it *intentItem) []byte {
		return AppendItem(codec.AppendPosition(b, it.at), &it.Item)
	})
}

// decodeIntent reads an intent, which aliases b.
func decodeIntent(p base.PartitionID, b []byte) (in intent, err error) {
	r := codec.NewReader(b)
	r.Format(intentFormat, "an intent")
	r.Holder(&in.by)
	in.lockKeys = codec.List(&r, 2, func(r *codec.Reader, key *[]byte) { *key = r.Bytes() })
	in.items = codec.List(&r, 5, func(r *codec.Reader, it *intentItem) {
		it.at = readPosition(r)
		ReadItem(r, p, &it.Item)
	})
	if err := r.End("an intent"); err != nil {
		return intent{}, decodeError(err, "partition %v", p)
	}
	return in, nil
}

// VisitIntents calls f for the intents in a span until it returns false: with who has them, and
// with the number of their records.
func VisitIntents(r storage.Reader, span base.Span, f func(by *base.Holder, records uint64) bool) error {
	return visitIntents(r, span, func(_ *partition, in *intent) (bool, error) { return f(&in.by, in.records()), nil })
}

func visitIntents(r storage.Reader, span base.Span, f func(*partition, *intent) (bool, error)) (err error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyIntent, span))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; {
		_, logical, suffix, err := keys.Decode(it.Key())
		if err != nil {
			return err
		}
		id, err := keys.DecodePartition(logical)
		if err != nil {
			return err
		}
		p := newPartition(id)
		if len(suffix) == 0 || suffix[0] != kindIntent { // marks come behind the intents
			ok = it.SeekGE(base.PrefixEnd(p.prefix(keys.FamilyIntent)))
			continue
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		in, err := decodeIntent(id, bytes.Clone(value))
		if err != nil {
			return err
		}
		if more, err := f(p, &in); !more || err != nil {
			return err
		}
		ok = it.Next()
	}
	return it.Error()
}

// CountIntents returns the number of records that transactions have in a span.
func CountIntents(r storage.Reader, span base.Span) (n uint64, err error) {
	err = VisitIntents(r, span, func(_ *base.Holder, records uint64) bool { n += records; return true })
	return n, err
}

// Intended returns a fault of kind Locked if a transaction that may commit at or below a timestamp
// will change partitions of these spans.
func Intended(r storage.Reader, spans []base.Span, at base.Timestamp) error {
	if plant.On(plant.ListsPassMarks) {
		return nil
	}
	for _, span := range spans {
		var locked error
		err := visitIntents(r, span, func(_ *partition, in *intent) (bool, error) {
			if in.by.At <= at {
				locked = in.lockedError()
			}
			return locked == nil, nil
		})
		if err = firstOf(err, locked); err != nil {
			return err
		}
	}
	return nil
}

// Held says whether a transaction keeps a due event from a group.
func Held(r storage.Reader, p base.PartitionID, g base.GroupID, pos base.Position) (bool, error) {
	return newPartition(p).held(r, g, pos)
}

func (p *partition) held(r storage.Reader, g base.GroupID, pos base.Position) (bool, error) {
	_, marked, err := p.readLock(r, p.eventLockKey(pos))
	marked = marked && !plant.On(plant.ChangesPass)
	if !marked && err == nil && !plant.On(plant.AcksPass) {
		_, marked, err = p.readLock(r, p.ackLockKey(g, pos))
	}
	return marked, err
}

// immutableUpTo returns the last position up to another one before which no event can be cancelled or
// moved any more: none is marked, and none waits for the decision about its guard.
func (p *partition) immutableUpTo(r storage.Reader, upTo base.Position) (base.Position, error) {
	w, err := p.guards(r, base.Position{}, upTo)
	if err != nil {
		return upTo, err
	}
	if w.ok {
		upTo = before(w.at)
	}
	if err := w.Close(); err != nil {
		return upTo, err
	}
	suffix, err := firstUnder(r, p.intentPrefix(kindEvent))
	if suffix == nil || err != nil {
		return upTo, err
	}
	first, _, err := keys.DecodePosition(suffix)
	if err != nil || upTo.Compare(first) < 0 {
		return upTo, err
	}
	return before(first), nil
}

// voidAcks lets the acks of a group in transactions that are not committed yet count for nothing.
func (p *partition) voidAcks(v storage.View, g base.GroupID) error {
	lower := bytes.Clone(keys.AppendOrdered(p.intentPrefix(kindAck), uint64(g)))
	marks := make(map[string][]byte)
	it, err := v.NewIter(lower, base.PrefixEnd(lower))
	if err != nil {
		return err
	}
	for ok := it.First(); ok && err == nil; ok = it.Next() {
		var value []byte
		var of base.Attempt
		if value, err = it.Value(); err == nil {
			of, _, err = decodeLock(value)
		}
		marks[string(it.Key())] = appendLock(nil, of, true)
	}
	closeInto(&err, it)
	for key, value := range marks {
		if err == nil {
			err = v.Set([]byte(key), value)
		}
	}
	return err
}

func firstOf(a, b error) error {
	if a != nil {
		return a
	}
	return b
}
