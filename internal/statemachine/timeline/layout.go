package timeline

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// partition knows the physical keys of one partition. Methods that return a key build
// it in buf: it is valid until the next such call.
type partition struct {
	id      base.PartitionID
	logical []byte
	buf     []byte
	first   [keys.PartitionSize + 48]byte // memory of logical, and of buf until it needs more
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

// requestKey returns the key of the record of a part.
func (p *partition) requestKey(part *Part) []byte {
	p.buf = p.minuteKey(uint64(part.Request.Since().Millis() / minuteMS))
	p.buf = codec.AppendRequest(p.buf, part.Request)
	p.buf = keys.AppendOrdered(keys.AppendOrdered(p.buf, uint64(part.First)), uint64(part.Events))
	return p.buf
}

// minuteKey returns the first key of the records of requests that were first tried in a minute.
func (p *partition) minuteKey(minute uint64) []byte {
	p.buf = keys.AppendOrdered(p.prefix(keys.FamilyRequest), minute)
	return p.buf
}

func (p *partition) groupKey(g base.GroupID) []byte {
	p.buf = keys.AppendOrdered(p.prefix(keys.FamilyGroup), uint64(g))
	return p.buf
}

// groupPrefix returns the part of a key before what a group has in a family.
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

// events walks the events with after < position ≤ upTo.
func (p *partition) events(r storage.Reader, after, upTo base.Position) (*positions, error) {
	return newPositions(r, p.id, p.prefix(keys.FamilyTimeline), after, upTo)
}

// acked walks the acked marks of a group with after < position ≤ upTo.
func (p *partition) acked(r storage.Reader, g base.GroupID, after, upTo base.Position) (*positions, error) {
	return newPositions(r, p.id, p.groupPrefix(keys.FamilyAcked, g), after, upTo)
}

// retries walks the retry list of a group.
func (p *partition) retries(r storage.Reader, g base.GroupID) (*positions, error) {
	return newPositions(r, p.id, p.groupPrefix(keys.FamilyRetry, g), base.Position{}, endOf(math.MaxInt64))
}

// endOf returns the last position that a millisecond can hold.
func endOf(ms int64) base.Position { return base.Position{DueMS: ms, Seq: math.MaxUint64} }

// positions walks keys of the form (prefix, position). at is the position that it
// stands on while ok; a storage error or a bad key ends the walk and stays in err.
type positions struct {
	partition base.PartitionID
	it        storage.Iterator
	prefix    []byte
	key       []byte // scratch of seek
	at        base.Position
	ok        bool
	err       error
}

// newPositions starts a walk over after < position ≤ upTo; it owns nothing of prefix.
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
	// A zero byte behind a key makes its immediate successor.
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

// decodeCurrent decodes where the iterator stands after a move.
func (w *positions) decodeCurrent(valid bool) {
	if w.ok = valid; !valid {
		w.err = w.it.Error()
		return
	}
	k := w.it.Key()
	pos, rest, err := keys.DecodePosition(k[len(w.prefix):])
	if err != nil || len(rest) != 0 || pos.DueMS < 0 {
		w.ok = false
		w.err = fault.New(fault.Corrupt, "key %x of partition %v holds no position", k, w.partition)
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

// seek moves forward to the first position at or after pos. It tries the next one
// first, since acks come in runs.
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

// Close releases the iterator and returns the first error of the walk.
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

// fatal marks an error of the view as one that is no refusal of the command: only
// validation refuses, and it comes before the first write.
func fatal(err error) error {
	if err == nil || fault.KindOf(err) == fault.Corrupt {
		return err
	}
	return fault.Wrap(fault.Internal, err, "the range's state could not be read or written")
}
