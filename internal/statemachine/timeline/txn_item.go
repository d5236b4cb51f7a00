package timeline

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Item is one event operation within a transaction, such as a publish or an ack. Exactly one of the
// pointer fields is set.
type Item struct {
	Index     uint32 // index in the transaction's list of items; set by the transaction
	Partition base.PartitionID
	Publish   *NewEvent // publishes an event, unless its message ID is a duplicate
	Cancel    *Ref      // cancels an event, which must be pending
	Move      *Move     // reschedules an event, which must be pending; Move.Partition is ignored
	Ack       *Ack
	Decide    *Decision
	Record    *RecordWrite // stores a step or a signal; requires RecordsLevel
	// IfPending applies to a Cancel whose event is not pending. Normally such a Cancel makes the
	// whole transaction fail. With IfPending, the Cancel does nothing instead. It still locks the
	// message ID, so that no other request can publish the event before the commit.
	IfPending bool
	// IfUnfinished extends IfPending, which must be set too, to events that are already due. The
	// Cancel then acts like the command. It requires WaitingLevel.
	IfUnfinished bool
	// Outcome is an output: the result of a Publish once the transaction has committed, or 0 if
	// that is unknown. It is not encoded.
	Outcome PublishOutcome
}

// Ack acknowledges one delivery of an event to a group.
type Ack struct {
	Group      base.GroupID
	Generation uint64 // the group's generation at delivery; if it has changed since, the ack counts as expired
	Position   base.Position
	Attempt    uint32 // attempt number of the delivery; required only in ordered mode
}

// MaxItems is the maximum number of event operations (items) in one transaction.
const MaxItems = 8192

// ValidateItems checks a transaction's event operations (items) without reading any state. It
// returns fault.TooLarge if there are too many items. It returns fault.Invalid if an item is
// malformed, or if two items refer to the same event at the cluster's feature level.
func ValidateItems(items []Item, level uint32) error { return validateItems(items, rulesAt(level)) }

func validateItems(items []Item, rules rules) error {
	if len(items) > MaxItems {
		return fault.New(fault.TooLarge, "the transaction has %d event operations, which exceeds the limit of %d",
			len(items), MaxItems).
			WithRemedy("split it into several transactions")
	}
	type name struct {
		partition base.PartitionID
		group     base.GroupID // set only for an ack or a step
		Ref
	}
	seen := make(map[name]int, len(items))
	for i := range items {
		it := &items[i]
		one := name{partition: it.Partition}
		set := 0
		for _, is := range [...]bool{
			it.Publish != nil, it.Cancel != nil, it.Move != nil, it.Ack != nil, it.Decide != nil, it.Record != nil,
		} {
			if is {
				set++
			}
		}
		if set != 1 {
			return fault.New(fault.Invalid, "item %d of the transaction has %d operations, but must have exactly one",
				i, set)
		}
		if it.Ack != nil {
			one.group = it.Ack.Group
			one.Position = it.Ack.Position
		} else if it.Record != nil {
			one.group = it.Record.Group
			one.Ref = it.Record.Event
		} else if it.Decide != nil {
			one.Position = it.Decide.Position
		} else {
			ref, _ := it.ref()
			one.Ref = *ref
			one.Undoes = false
			if it.Publish != nil && ref.MessageID == "" {
				continue
			}
			if ref.MessageID != "" {
				one.Position = base.Position{}
			}
		}
		if !rules.keyedIDs {
			one.KeyDigest = 0
		}
		before, twice := seen[one]
		reusesID := rules.keyedIDs && items[before].Cancel != nil && it.Publish != nil
		if twice && !reusesID {
			return fault.New(fault.Invalid, "items %d and %d of the transaction refer to the same event",
				before, i).WithRemedy("use each event at most once in a transaction")
		}
		seen[one] = i
	}
	return nil
}

// Kinds of item. The values are stored on disk; never renumber them.
const (
	itemPublish = 1
	itemCancel  = 2
	itemMove    = 3
	itemAck     = 4
	itemDecide  = 5

	itemCancelIfPending    = 6
	itemCancelIfUnfinished = 7
	itemRecord             = 8
)

// AppendItem appends the encoding of an item, without the item's partition. Commands use this
// encoding. So do intents, which store a transaction's items between prewrite and commit.
func AppendItem(b []byte, it *Item) []byte {
	b = binary.AppendUvarint(b, uint64(it.Index))
	switch {
	case it.Publish != nil:
		return AppendNewEvent(append(b, itemPublish), it.Publish)
	case it.Cancel != nil && it.IfUnfinished:
		return AppendRef(append(b, itemCancelIfUnfinished), it.Cancel)
	case it.Cancel != nil && it.IfPending:
		return AppendRef(append(b, itemCancelIfPending), it.Cancel)
	case it.Cancel != nil:
		return AppendRef(append(b, itemCancel), it.Cancel)
	case it.Move != nil:
		return AppendMove(append(b, itemMove), it.Move)
	case it.Record != nil:
		return AppendRecordWrite(append(b, itemRecord), it.Record)
	case it.Decide != nil:
		return codec.AppendPosition(codec.AppendBool(append(b, itemDecide), it.Decide.Skip), it.Decide.Position)
	default:
		b = codec.AppendNumbers(append(b, itemAck), uint64(it.Ack.Group), it.Ack.Generation, uint64(it.Ack.Attempt))
		return codec.AppendPosition(b, it.Ack.Position)
	}
}

// ReadItem decodes a transaction item, and sets the item's partition to p.
func ReadItem(r *codec.Reader, p base.PartitionID, it *Item) {
	it.Partition = p
	it.Index = r.Uint32()
	switch kind := r.Byte(); kind {
	case itemPublish:
		it.Publish = new(NewEvent)
		ReadNewEvent(r, it.Publish, nil)
	case itemCancel, itemCancelIfPending, itemCancelIfUnfinished:
		it.Cancel = new(Ref)
		it.IfPending = kind != itemCancel
		it.IfUnfinished = kind == itemCancelIfUnfinished
		ReadRef(r, it.Cancel)
	case itemMove:
		it.Move = &Move{Partition: p}
		ReadMove(r, it.Move)
	case itemAck:
		it.Ack = &Ack{
			Group: base.GroupID(r.Uvarint()), Generation: r.Uvarint(), Attempt: r.Uint32(), Position: r.Position(),
		}
	case itemRecord:
		it.Record = new(ReadRecordWrite(r, p))
	case itemDecide:
		it.Decide = &Decision{Skip: r.Bool(), Position: r.Position()}
	default:
		r.Fail("an item has the unknown kind %d", kind)
	}
}
