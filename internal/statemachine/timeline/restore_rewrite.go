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
		if err != nil {
			return base.GroupID(n), false
		}
		tombstone = g.Deleted()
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
	visit := func(e *Event) {
		if len(e.OnlyIf) > 0 {
			edit(e.OnlyIf, !e.Undecided())
		}
	}
	switch f {
	case keys.FamilyTimeline:
		e, err := decodeEvent(base.Position{}, value)
		if err != nil {
			return err
		}
		visit(&e)
	case keys.FamilyDead:
		_, rest, err := keys.DecodeOrdered(suffix)
		if err != nil {
			return err
		}
		if len(rest) == 0 || rest[0] == byEvent {
			return nil
		}
		letter, err := decodeDead(base.PartitionID{}, 0, value)
		if err != nil {
			return err
		}
		visit(&letter.Event)
	case keys.FamilyRetry:
		_, rest, err := keys.DecodeOrdered(suffix)
		if err != nil {
			return err
		}
		if isRetryIndex(rest) {
			return nil
		}
		retry, err := decodeRetry(base.PartitionID{}, base.Position{}, value)
		if err != nil {
			return err
		}
		if retry.Event == "" {
			return nil
		}
		event := []byte(retry.Event)
		e, err := decodeEvent(base.Position{}, event)
		if err != nil {
			return err
		}
		visit(&e)
		retry.Event = string(event)
		copy(value, appendRetry(nil, &retry))
	}
	return nil
}
