package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// In two-phase commit, the prewrite stores an intent in each partition that the transaction
// touches. The intent lists the transaction's operations (items) and locks in that partition. No
// other command may change anything that is locked. A transaction locks:
//   - the events that it cancels, moves or replaces;
//   - the deliveries that it acks;
//   - the records in which it stores a step or a signal;
//   - its ordering keys and message IDs;
//   - its request ID.
//
// A locked event is not delivered. Group cursors, count checkpoints and retention do not advance
// past it either. The commit can therefore treat a locked event as not yet due, even if the event's
// due time has passed since the prewrite.

// These are the kinds of record in keys.FamilyIntent. A kindIntent record holds a transaction's
// uncommitted changes. The value of a lock identifies the transaction attempt that holds it.
// Assignments share the family because they too describe work in progress, which backups omit. The
// constants are stored on disk; never renumber them.
const (
	kindIntent    = 1 // the uncommitted changes of a transaction attempt, keyed by the attempt
	kindEvent     = 2 // a lock on an event, keyed by position
	kindAck       = 3 // a lock on a group's ack of an event, keyed by group and position
	kindKey       = 4 // a lock on an ordering key
	kindMessageID = 5 // a lock on a message ID
	kindRequest   = 6 // a lock on a request ID

	kindAssignment = 7 // an Assignment, keyed by group and position
	kindJobRecord  = 8 // a lock on a job's record, keyed by its owner and position
)

// intent records the changes that one attempt of a transaction will make in a partition if it
// commits.
type intent struct {
	by       base.Holder
	lockKeys [][]byte // keys of the intent's locks, without their common partition prefix
	items    []intentItem
}

// intentItem is one operation of a transaction, together with the position of the affected event.
// With the position stored, the commit or abort does not have to look the event up again.
type intentItem struct {
	Item
	at base.Position // position of the existing event that the item affects; zero if there is none
}

func (p *partition) intentPrefix(kind byte) []byte {
	p.buf = append(p.prefix(keys.FamilyIntent), kind)
	return p.buf
}

func (p *partition) intentKey(of base.Attempt) []byte {
	p.buf = codec.AppendAttempt(p.intentPrefix(kindIntent), of)
	return p.buf
}

// records returns the number of stored records that belong to the intent: itself and its locks.
func (in *intent) records() uint64 { return 1 + uint64(len(in.lockKeys)) }

func (in *intent) lockedError() error {
	f := fault.New(fault.Locked, "an event is locked by a transaction that is in progress").WithRemedy("retry shortly")
	by := in.by.Clone()
	f.Holder = &by
	return f
}

func (p *partition) readIntent(r storage.Reader, of base.Attempt) (in intent, ok bool, err error) {
	value, ok, err := r.Get(p.intentKey(of))
	if err != nil {
		return in, false, err
	}
	if !ok {
		return in, false, nil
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

// decodeIntent decodes an intent. The result aliases b.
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
		return intent{}, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return in, nil
}

// VisitIntents calls f for each intent in span, until f returns false. An intent records a
// transaction's uncommitted changes in one partition. f receives the transaction and a record
// count: one for the intent, plus one for each of its locks.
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
		if len(suffix) == 0 || suffix[0] != kindIntent { // the rest of this partition's keys are no intents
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
		more, err := f(p, &in)
		if err != nil {
			return err
		}
		if !more {
			return nil
		}
		ok = it.Next()
	}
	return it.Error()
}

// CountIntents returns the total number of intent and lock records in span.
func CountIntents(r storage.Reader, span base.Span) (n uint64, err error) {
	err = VisitIntents(r, span, func(_ *base.Holder, records uint64) bool {
		n += records
		return true
	})
	return n, err
}

// Intended returns a fault.Locked error if an uncommitted transaction could still commit at or
// below the timestamp `at`. It considers only transactions that change a partition in one of the
// spans.
func Intended(r storage.Reader, spans []base.Span, at base.Timestamp) error {
	for _, span := range spans {
		var locked error
		err := visitIntents(r, span, func(_ *partition, in *intent) (bool, error) {
			if in.by.At <= at {
				locked = in.lockedError()
			}
			return locked == nil, nil
		})
		if err != nil {
			return err
		}
		if locked != nil {
			return locked
		}
	}
	return nil
}
