package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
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
	own.logical, own.buf = own.logical[:n:n], own.first[n:n]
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

// events returns an iterator over the events whose positions are in the interval (after, upTo].
func (p *partition) events(r storage.Reader, after, upTo base.Position) (*positions, error) {
	return newPositions(r, p.id, p.prefix(keys.FamilyTimeline), after, upTo)
}

// acked returns an iterator over the events in (after, upTo] that a group has acked out of order.
func (p *partition) acked(r storage.Reader, g base.GroupID, after, upTo base.Position) (*positions, error) {
	return newPositions(r, p.id, p.groupPrefix(keys.FamilyAcked, g), after, upTo)
}

// retries iterates over a group's retry list.
func (p *partition) retries(r storage.Reader, g base.GroupID) (*positions, error) {
	return newPositions(r, p.id, p.groupPrefix(keys.FamilyRetry, g), base.Position{}, endOf(math.MaxInt64))
}

// endOf returns the highest possible position with the due time ms.
func endOf(ms int64) base.Position { return base.Position{DueMS: ms, Seq: math.MaxUint64} }

// positions iterates over storage keys that consist of a common prefix followed by an event
// position. While `ok` is true, `at` holds the current position. If a read fails or a key is
// malformed, the iteration ends and `err` holds the error.
type positions struct {
	partition base.PartitionID
	it        storage.Iterator
	prefix    []byte
	key       []byte // scratch buffer for seek
	at        base.Position
	ok        bool
	err       error
}

// newPositions returns an iterator over the positions in the interval (after, upTo]. It does not
// retain prefix.
func newPositions(
	r storage.Reader, p base.PartitionID, prefix []byte, after, upTo base.Position,
) (*positions, error) {
	w := &positions{partition: p}
	if after.DueMS < 0 {
		after = base.Position{}
	}
	if upTo.Compare(after) <= 0 {
		return w, nil
	}
	// The iterator needs bounds of the form [lower, upper), but the interval is (after, upTo].
	// Append a zero byte to both keys, which yields the next possible key.
	n := len(prefix)
	buf := make([]byte, 0, 3*n+16+17+17)
	buf = append(buf, prefix...)
	w.prefix = buf[:n:n]
	buf = append(keys.AppendPosition(append(buf, prefix...), after), 0)
	lower := buf[n : 2*n+17 : 2*n+17]
	buf = append(keys.AppendPosition(append(buf, prefix...), upTo), 0)
	it, err := r.NewIter(lower, buf[2*n+17:])
	if err != nil {
		return nil, err
	}
	w.it = it
	w.decodeCurrent(it.First())
	return w, nil
}

// decodeCurrent updates w.at, w.ok and w.err after the underlying iterator has moved.
func (w *positions) decodeCurrent(valid bool) {
	if w.ok = valid; !valid {
		w.err = w.it.Error()
		return
	}
	k := w.it.Key()
	pos, rest, err := keys.DecodePosition(k[len(w.prefix):])
	if err != nil || len(rest) != 0 || pos.DueMS < 0 {
		w.ok = false
		w.err = fault.New(fault.Corrupt, "key %x of partition %v does not end in a valid event position",
			k, w.partition)
		return
	}
	w.at = pos
}

// next moves to the next position.
func (w *positions) next() {
	if w.ok {
		w.decodeCurrent(w.it.Next())
	}
}

// seek moves forward to the first position at or after pos. It tries Next before the more expensive
// SeekGE, because acks are usually for consecutive events.
func (w *positions) seek(pos base.Position) {
	if w.ok && w.at.Compare(pos) < 0 {
		w.next()
	}
	if w.ok && w.at.Compare(pos) < 0 {
		w.key = keys.AppendPosition(append(w.key[:0], w.prefix...), pos)
		w.decodeCurrent(w.it.SeekGE(w.key))
	}
}

// value returns the value at the current position, valid until the next move.
func (w *positions) value() ([]byte, error) { return w.it.Value() }

// Close releases the iterator and returns the first error of the iteration.
func (w *positions) Close() error {
	if w.it == nil {
		return nil
	}
	err := w.it.Close()
	if w.err != nil {
		return w.err
	}
	return err
}

// fatal wraps a storage error as fault.Internal, so that the caller cannot mistake it for a
// rejected command. A command can be rejected only during validation, before its first write. fatal
// returns a fault.Corrupt error unchanged.
func fatal(err error) error {
	if err == nil || fault.KindOf(err) == fault.Corrupt {
		return err
	}
	return fault.Wrap(fault.Internal, err, "cannot read or write the range's state")
}
