package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// CheckRecord returns an error unless a key and value form a well-formed record of partition p. The
// caller passes the key in two pieces. The key family f identifies the record type, and `suffix`
// holds the bytes after the partition ID.
func CheckRecord(p base.PartitionID, f keys.Family, suffix, value []byte) error {
	bad := fault.New(fault.Corrupt,
		"a record of partition %v has the key suffix %x, which is not valid for its record type (key family %x)",
		p, suffix, byte(f))
	switch f {
	case keys.FamilyGroup, keys.FamilyAcked, keys.FamilyRetry, keys.FamilyDead, keys.FamilyJob:
		group, rest, err := keys.DecodeOrdered(suffix)
		if err != nil {
			return bad
		}
		return checkOfGroup(p, f, base.GroupID(group), rest, value, bad)
	case keys.FamilyTimeline, keys.FamilyCountCheckpoint, keys.FamilyGuard:
		return checkOfPosition(p, f, suffix, value, bad)
	case keys.FamilyPartition:
		if len(suffix) > 0 {
			return bad
		}
		_, err := decodeMeta(p, value)
		return err
	case keys.FamilyMessageID:
		if len(suffix) == 0 {
			return bad
		}
		if _, _, err := keys.DecodeOrdered(suffix[1:]); err != nil {
			return bad
		}
		_, err := decodeID(p, value)
		return err
	case keys.FamilyMoved:
		if _, valid := decodeFinalNumber(suffix); !valid {
			return bad
		}
		_, err := decodeMoved(p, value)
		return err
	case keys.FamilyTimer:
		return checkTimer(p, suffix, value, bad)
	case keys.FamilyRequest:
		return checkRequest(p, suffix, value, bad)
	case keys.FamilyKeyIndex:
		n, rest, err := keys.DecodeOrdered(suffix)
		if err != nil {
			return bad
		}
		if n > uint64(len(rest)) {
			return bad
		}
		if _, valid := decodeFinalNumber(rest[n:]); !valid {
			return bad
		}
		d := codec.NewReader(value)
		d.Format(keyedFormat, "an entry of the key index")
		d.Uvarint()
		if err := d.End("an entry of the key index"); err != nil {
			return corruptRecord(err, "partition %v has a corrupt record", p)
		}
		return nil
	}
	return bad
}

// checkOfGroup validates a record that belongs to a consumer group. The argument `rest` is the part
// of the key after the group ID. If the key is malformed, checkOfGroup returns the error `bad`.
func checkOfGroup(p base.PartitionID, f keys.Family, g base.GroupID, rest, value []byte, bad error) (err error) {
	if f == keys.FamilyJob {
		return checkJobRecord(rest, value, bad)
	}
	if f == keys.FamilyGroup {
		if len(rest) > 0 {
			return bad
		}
		_, err = decodeGroup(p, g, value)
		return err
	}
	if f == keys.FamilyDead && isDeadID(rest) && len(value) == 0 {
		return nil
	}
	if f == keys.FamilyDead && isBlock(rest) && len(value) == 8 {
		return nil
	}
	if f == keys.FamilyDead {
		letter := len(rest) == 0 || rest[0] != byEvent
		if !letter {
			rest = rest[1:]
		}
		number, valid := decodeFinalNumber(rest)
		switch {
		case !valid:
			return bad
		case letter:
			_, err = decodeDead(p, number, value)
		default:
			_, err = decodeCopies(p, value)
		}
		return err
	}
	if f == keys.FamilyRetry && isRetryIndex(rest) && len(value) == 8 {
		return nil
	}
	return checkOfPosition(p, f, rest, value, bad)
}

// checkOfPosition validates a record whose key must end with a position, which `rest` holds.
func checkOfPosition(p base.PartitionID, f keys.Family, rest, value []byte, bad error) (err error) {
	at, valid := decodeFinalPosition(rest)
	if !valid || at.DueMS < 0 {
		return bad
	}
	switch f {
	case keys.FamilyTimeline:
		_, err = decodeEvent(at, value)
	case keys.FamilyCountCheckpoint:
		_, err = decodeCheckpoint(p, value)
	case keys.FamilyRetry:
		_, err = decodeRetry(p, at, value)
	case keys.FamilyGuard:
		if !bytes.Equal(value, []byte{guardFormat}) {
			return bad
		}
	case keys.FamilyAcked:
		if len(value) > 0 {
			return bad
		}
	}
	return err
}

// checkRequest checks a request deduplication record. See partition.requestKey for its key.
func checkRequest(p base.PartitionID, suffix, value []byte, bad error) error {
	_, rest, err := keys.DecodeOrdered(suffix)
	if err != nil {
		return bad
	}
	if len(rest) < 16 {
		return bad
	}
	_, rest, err = keys.DecodeOrdered(rest[16:])
	if err != nil {
		return bad
	}
	events, rest, err := keys.DecodeOrdered(rest)
	if err != nil {
		return bad
	}
	if len(rest) == 1 && rest[0] == changesSuffix {
		_, err = decodeChanges(p, events, value)
		return err
	}
	if len(rest) > 0 || events > uint64(len(value)) { // each event adds over one byte to the value
		return bad
	}
	// A record with zero events and a value longer than one byte comes from a transaction. A
	// publish of zero events would store only one byte.
	if events == 0 && len(value) > 1 {
		_, _, err = decodeEnded(p, value)
	} else {
		_, err = decodePublishResults(p, nil, int(events), value)
	}
	return err
}
