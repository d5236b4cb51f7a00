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
		recorded, err := p.newestRecord(r, ref)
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
func (p *partition) newestRecord(r storage.Reader, ref *Ref) (newest base.Position, err error) {
	index := byte(indexByHandle)
	number := ref.Position.Seq
	if ref.MessageID != "" {
		index = indexByID
		number = KeyHash([]byte(ref.MessageID))
	}
	try := func(g base.GroupID, pos base.Position) (bool, error) {
		record, err := p.readRecord(r, g, pos)
		if err != nil {
			return false, err
		}
		if record == nil || !record.hasName(ref) {
			return false, nil
		}
		newest = higher(newest, pos)
		return true, nil
	}
	err = p.groups(r, func(g Group) error {
		if g.RecordBytes == 0 {
			return nil
		}
		found, err := try(g.Group, ref.Position)
		if err != nil {
			return err
		}
		if found {
			return nil
		}
		return searchBackwards(r, p.recordIndexPrefix(g.Group, index, number), func(suffix []byte) (bool, error) {
			pos, _, err := keys.DecodePosition(suffix)
			if err != nil {
				return false, err
			}
			return try(g.Group, pos)
		})
	})
	return newest, err
}

func (r *jobRecord) hasName(ref *Ref) bool {
	if ref.MessageID != "" {
		return r.messageID == ref.MessageID
	}
	return r.position == ref.Position || r.handle == ref.Position
}
