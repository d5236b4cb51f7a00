package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// resolveJob is like findEvent, but also knows the names that only the records of ended jobs still
// have. It returns a position without an event if that is deleted, and neither for an unknown name.
func (p *partition) resolveJob(r storage.Reader, clockMS int64, ref *Ref) (base.Position, *Event, error) {
	pos, value, taken, err := p.findJob(r, clockMS, ref)
	if err != nil {
		return pos, nil, err
	}
	if value == nil && !taken {
		pos = base.Position{}
	}
	if certain := taken || (value != nil && ref.MessageID == ""); !certain {
		recorded, err := p.newestRecord(r, clockMS, ref)
		if err != nil {
			return pos, nil, err
		}
		if recorded.Compare(pos) > 0 {
			e, err := p.findEvent(r, clockMS, &Ref{Position: recorded})
			return recorded, e, err
		}
	}
	if value == nil {
		return pos, nil, nil
	}
	e, err := decodeEvent(pos, value)
	return pos, &e, err
}

// newestRecord returns the highest position at which some group has a record with the given name,
// or the zero position.
func (p *partition) newestRecord(r storage.Reader, clockMS int64, ref *Ref) (newest base.Position, err error) {
	index := byte(indexByHandle)
	numbers := []uint64{ref.Position.Seq}
	if ref.MessageID != "" {
		index = indexByID
		numbers = ref.name().hashes()
	}
	try := func(g base.GroupID, pos base.Position) (bool, error) {
		record, err := p.readRecord(r, g, pos)
		if err != nil || record == nil {
			return false, err
		}
		named, err := p.recordHasName(r, clockMS, record, ref)
		if named {
			newest = higher(newest, pos)
		}
		return named, err
	}
	err = p.groups(r, func(g Group) error {
		if g.RecordBytes == 0 {
			return nil
		}
		found, err := try(g.Group, ref.Position)
		if err != nil || found {
			return err
		}
		for _, number := range numbers {
			err := searchBackwards(r, p.recordIndexPrefix(g.Group, index, number), func(suffix []byte) (bool, error) {
				pos, _, err := keys.DecodePosition(suffix)
				if err != nil {
					return false, err
				}
				return try(g.Group, pos)
			})
			if err != nil {
				return err
			}
		}
		return nil
	})
	return newest, err
}

// recordHasName reports whether a reference names the job of a record. A record from before
// KeyedIDLevel has the key of its event, and every key once that is gone.
func (p *partition) recordHasName(r storage.Reader, clockMS int64, record *jobRecord, ref *Ref) (bool, error) {
	switch {
	case ref.MessageID == "":
		return record.position == ref.Position || record.handle == ref.Position, nil
	case record.messageID != ref.MessageID:
		return false, nil
	case ref.AnyKey:
		return true, nil
	case record.knowsKey:
		return record.keyDigest == ref.KeyDigest, nil
	}
	e, err := p.findEvent(r, clockMS, &Ref{Position: record.position})
	if err != nil {
		return false, err
	}
	return e == nil || ref.name().matches(e), nil
}

func (r *jobRecord) name() jobName { return jobName{id: r.messageID, key: r.keyDigest} }
