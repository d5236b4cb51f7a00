package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// partition builds the storage keys of one partition. Methods that return a key build it in buf, so
// the key is valid only until the next such call.
type partition struct {
	id      base.PartitionID
	logical []byte
	buf     []byte
	// first is the initial backing array of the fields `logical` and `buf`. It saves allocations.
	first [keys.PartitionSize + 48]byte
}

func newPartition(p base.PartitionID) *partition {
	own := &partition{id: p}
	own.logical = keys.AppendPartition(own.first[:0], p)
	n := len(own.logical)
	own.logical = own.logical[:n:n]
	own.buf = own.first[n:n]
	return own
}

func (p *partition) prefix(f keys.Family) []byte {
	p.buf = keys.AppendPrefix(p.buf[:0], f, p.logical)
	return p.buf
}

func (p *partition) metaKey() []byte { return p.prefix(keys.FamilyPartition) }

func (p *partition) eventKey(pos base.Position) []byte {
	p.buf = keys.AppendPosition(p.prefix(keys.FamilyTimeline), pos)
	return p.buf
}

// requestKey returns the key of the deduplication record for one part of a request.
func (p *partition) requestKey(part *Part) []byte {
	p.buf = p.minuteKey(uint64(part.Request.Since().Millis() / minuteMS))
	p.buf = codec.AppendRequest(p.buf, part.Request)
	p.buf = keys.AppendOrdered(keys.AppendOrdered(p.buf, uint64(part.First)), uint64(part.Events))
	return p.buf
}

// minuteKey returns the common key prefix of all request deduplication records for the given
// minute. A request belongs to the minute of its first attempt. Minutes are numbered from the Unix
// epoch.
func (p *partition) minuteKey(minute uint64) []byte {
	p.buf = keys.AppendOrdered(p.prefix(keys.FamilyRequest), minute)
	return p.buf
}

func (p *partition) groupKey(g base.GroupID) []byte {
	p.buf = keys.AppendOrdered(p.prefix(keys.FamilyGroup), uint64(g))
	return p.buf
}

// groupPrefix returns the common prefix of a group's keys in the key family (record type) f.
func (p *partition) groupPrefix(f keys.Family, g base.GroupID) []byte {
	p.buf = keys.AppendOrdered(p.prefix(f), uint64(g))
	return p.buf
}

func (p *partition) ackedKey(g base.GroupID, pos base.Position) []byte {
	p.buf = keys.AppendPosition(p.groupPrefix(keys.FamilyAcked, g), pos)
	return p.buf
}

func (p *partition) retryKey(g base.GroupID, pos base.Position) []byte {
	p.buf = keys.AppendPosition(p.groupPrefix(keys.FamilyRetry, g), pos)
	return p.buf
}

func (p *partition) deadKey(g base.GroupID, number uint64) []byte {
	p.buf = keys.AppendOrdered(p.groupPrefix(keys.FamilyDead, g), number)
	return p.buf
}

// decodeFinalNumber decodes the last part of a key, and reports whether that is exactly one number.
func decodeFinalNumber(b []byte) (n uint64, valid bool) {
	n, rest, err := keys.DecodeOrdered(b)
	if err != nil {
		return 0, false
	}
	return n, len(rest) == 0
}

// decodeFinalPosition is like decodeFinalNumber, for a position.
func decodeFinalPosition(b []byte) (pos base.Position, valid bool) {
	pos, rest, err := keys.DecodePosition(b)
	if err != nil {
		return base.Position{}, false
	}
	return pos, len(rest) == 0
}
