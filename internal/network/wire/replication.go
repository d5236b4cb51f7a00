package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A replication message begins with one byte for the protocol and one byte for these flags. The
// flags say which optional sections follow the message's body. They are sent on the wire; never
// renumber them.
const (
	hasEntries = 1 << iota
	hasSnapshot
	knownFlags = 1<<iota - 1
)

func appendReplication(b []byte, m *replication.Message) []byte {
	flags := codec.Flag(hasEntries, len(m.Entries) != 0) | codec.Flag(hasSnapshot, m.Snapshot != nil)
	b = append(b, byte(m.Protocol), flags)
	b = codec.AppendNumbers(b, uint64(m.Range), uint64(m.From), uint64(m.To), m.Epoch, m.Prev.Index, m.Prev.Term)
	b = codec.AppendBytes(b, m.Body)
	if m.Snapshot != nil {
		b = appendSnapshotMeta(b, m.Snapshot)
	}
	if len(m.Entries) != 0 {
		b = appendEntries(b, m)
	}
	return b
}

func decodeReplication(d *codec.Reader, m *replication.Message) {
	m.Protocol = base.Protocol(d.Byte())
	flags := d.Byte()
	if flags > knownFlags {
		d.Fail("a replication message has unknown flags %#x", flags)
		return
	}
	m.Range = base.RangeID(d.Uvarint())
	m.From = base.ReplicaID(d.Uvarint())
	m.To = base.ReplicaID(d.Uvarint())
	m.Epoch = d.Uvarint()
	m.Prev = d.Mark()
	m.Body = d.Bytes()
	if flags&hasSnapshot != 0 {
		m.Snapshot = &replication.SnapshotMeta{}
		decodeSnapshotMeta(d, m.Snapshot)
	}
	if flags&hasEntries != 0 {
		decodeEntries(d, m)
	}
}

func replicationSize(m *replication.Message) int {
	n := 128 + len(m.Body)
	for i := range m.Entries {
		n += 40 + len(m.Entries[i].Data)
	}
	if s := m.Snapshot; s != nil {
		n += 64 + 24*len(s.Config.Members)
	}
	return n
}

// Each entry is delta-encoded against the previous entry. An encoded entry begins with its type and
// these two flags, and ends with its data.
//
// Normally the index increases by one and the term stays the same, so neither is encoded. If the
// index or the term departs from this pattern, its flag is set, and the difference is encoded
// before the data.
const (
	entryIndexDiffers = 1 << iota
	entryTermDiffers
	entryTypeShift = iota
)

func appendEntries(b []byte, m *replication.Message) []byte {
	b = binary.AppendUvarint(b, uint64(len(m.Entries)))
	index, term := m.Prev.Index, m.Prev.Term
	for i := range m.Entries {
		e := &m.Entries[i]
		skip, rise := int64(e.Index-index-1), int64(e.Term-term)
		head := uint64(e.Type) << entryTypeShift
		if skip != 0 {
			head |= entryIndexDiffers
		}
		if rise != 0 {
			head |= entryTermDiffers
		}
		b = binary.AppendUvarint(b, head)
		if skip != 0 {
			b = binary.AppendVarint(b, skip)
		}
		if rise != 0 {
			b = binary.AppendVarint(b, rise)
		}
		b = codec.AppendBytes(b, e.Data)
		index, term = e.Index, e.Term
	}
	return b
}

func decodeEntries(d *codec.Reader, m *replication.Message) {
	index, term := m.Prev.Index, m.Prev.Term
	m.Entries = codec.List(d, 2, func(d *codec.Reader, e *base.Entry) {
		head := d.Uvarint()
		if head>>entryTypeShift > 0xff {
			d.Fail("a log entry has the out-of-range type %d", head>>entryTypeShift)
			return
		}
		index++
		if head&entryIndexDiffers != 0 {
			index += uint64(d.Varint())
		}
		if head&entryTermDiffers != 0 {
			term += uint64(d.Varint())
		}
		e.Type = base.EntryType(head >> entryTypeShift)
		e.Index, e.Term = index, term
		e.Data = d.Bytes()
	})
}

func appendSnapshotMeta(b []byte, s *replication.SnapshotMeta) []byte {
	return s.Config.Append(codec.AppendMark(b, s.Mark))
}

func decodeSnapshotMeta(d *codec.Reader, s *replication.SnapshotMeta) {
	s.Mark = d.Mark()
	s.Config.Read(d)
}
