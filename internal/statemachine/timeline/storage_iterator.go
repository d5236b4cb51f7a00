package timeline

import (
	"bytes"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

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
	w.ok = valid
	if !valid {
		w.err = w.it.Error()
		return
	}
	k := w.it.Key()
	pos, wellFormed := decodeFinalPosition(k[len(w.prefix):])
	if !wellFormed || pos.DueMS < 0 {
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
		w.jump(pos)
	}
}

// jump moves in either direction to the first position at or after pos, and reports whether that is
// pos itself.
func (w *positions) jump(pos base.Position) bool {
	w.key = keys.AppendPosition(append(w.key[:0], w.prefix...), pos)
	w.decodeCurrent(w.it.SeekGE(w.key))
	return w.ok && w.at == pos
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

// firstUnder finds the first key that starts with the given prefix, and returns the rest of that
// key. It returns nil if there is no such key.
func firstUnder(r storage.Reader, prefix []byte) (suffix []byte, err error) {
	prefix = bytes.Clone(prefix)
	it, err := r.NewIter(prefix, base.PrefixEnd(prefix))
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, it)
	if !it.First() {
		return nil, it.Error()
	}
	return bytes.Clone(it.Key()[len(prefix):]), nil
}

// searchBackwards passes the rest of each key with the prefix to `found`, in descending order,
// until it returns true or an error.
func searchBackwards(r storage.Reader, prefix []byte, found func(suffix []byte) (bool, error)) (err error) {
	prefix = bytes.Clone(prefix)
	it, err := r.NewIter(prefix, base.PrefixEnd(prefix))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for ok := it.Last(); ok; ok = it.Prev() {
		done, err := found(it.Key()[len(prefix):])
		if err != nil {
			return err
		}
		if done {
			return nil
		}
	}
	return it.Error()
}

// closeInto closes c, and stores the error of Close in *err unless *err is already set.
func closeInto(err *error, c interface{ Close() error }) {
	closeErr := c.Close()
	if *err == nil {
		*err = closeErr
	}
}
