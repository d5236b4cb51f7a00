package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// The functions in this file let a restore read and rewrite the IDs inside the records of a backup.
// Like CheckRecord, each function takes a record as three arguments: its key family, the rest of
// its key, and its value. The caller must first validate the record with CheckRecord.

// GroupOf returns the consumer group that a record belongs to, or 0 if there is none. The second
// result is true if the record is the tombstone of a deleted group.
func GroupOf(f keys.Family, suffix, value []byte) (id base.GroupID, tombstone bool) {
	switch f {
	case keys.FamilyGroup, keys.FamilyAcked, keys.FamilyRetry, keys.FamilyDead, keys.FamilyJob:
	default:
		return 0, false
	}
	n, _, _ := keys.DecodeOrdered(suffix)
	if f == keys.FamilyGroup {
		g, err := decodeGroup(base.PartitionID{}, base.GroupID(n), value)
		tombstone = err == nil && g.Deleted()
	}
	return base.GroupID(n), tombstone
}

// restoreGenerations exceeds the number of times that a group is reset after a backup.
const restoreGenerations = 1 << 12

// FenceDeliveries returns the record of a group with a new generation. A worker can outlive the
// cluster that the backup came from. Its acks and steps may then depend on writes that the backup
// lacks, so the restored group must ignore them.
func FenceDeliveries(value []byte) ([]byte, error) {
	g, err := decodeGroup(base.PartitionID{}, 0, value)
	if err != nil {
		return nil, err
	}
	g.Generation += restoreGenerations
	return appendGroup(nil, &g), nil
}

// EditGuard lets the caller modify the guard (the condition on keys) of an event inside a record.
// The record can be an event, a dead letter or a retry entry. If the event has a guard, EditGuard
// passes the guard's bytes to the callback `edit`. Those bytes alias `value`, so the callback
// changes the record in place.
func EditGuard(f keys.Family, suffix, value []byte, edit func(guard []byte, decided bool)) error {
	visit := func(e Event, err error) error {
		if err == nil && len(e.OnlyIf) > 0 {
			edit(e.OnlyIf, !e.Undecided())
		}
		return err
	}
	switch f {
	case keys.FamilyTimeline:
		return visit(decodeEvent(base.Position{}, value))
	case keys.FamilyDead:
		if _, rest, err := keys.DecodeOrdered(suffix); err != nil || len(rest) == 0 || rest[0] == byEvent {
			return err
		}
		letter, err := decodeDead(base.PartitionID{}, 0, value)
		return visit(letter.Event, err)
	case keys.FamilyRetry:
		if _, rest, err := keys.DecodeOrdered(suffix); err != nil || isRetryIndex(rest) {
			return err
		}
		retry, err := decodeRetry(base.PartitionID{}, base.Position{}, value)
		if err != nil || retry.Event == "" {
			return err
		}
		event := []byte(retry.Event)
		err = visit(decodeEvent(base.Position{}, event))
		retry.Event = string(event)
		copy(value, appendRetry(nil, &retry))
		return err
	}
	return nil
}
