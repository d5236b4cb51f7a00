package timeline

import (
	"bytes"
	"math/bits"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A message id is taken until a moment by the range's clock. Ids stand in buckets of these moments,
// so that one range delete removes those that are free again. Buckets have levels: each level's are
// twice as long as those of the level below. An id stands in the shortest that is no shorter than
// the time until it is free. So at any moment the ids of a level that are taken stand in two
// buckets.

// shortestBucketMS is the length of the buckets of level 0. Those of level 7 are 7 days long.
const shortestBucketMS = base.DefaultDedupWindowMS >> 7

// bucket is a place for message ids.
type bucket struct {
	level  uint8
	number uint64 // since 1970
}

// bucketAt returns the bucket of a level that a moment is in.
func bucketAt(level uint8, ms int64) bucket {
	return bucket{level, uint64(ms / (shortestBucketMS << level))}
}

func (b bucket) next() bucket { return bucket{b.level, b.number + 1} }

// bucketFor returns the bucket for an id that is taken from now until a later moment.
func bucketFor(nowMS, freeMS int64) bucket {
	return bucketAt(uint8(bits.Len64(uint64(freeMS-nowMS-1)/shortestBucketMS)), freeMS)
}

// buckets is a set of buckets. The ids of a level that are taken stand in two neighbours, so a
// level has one bit for buckets with even numbers, and one for those with odd ones.
type buckets uint64

func (b bucket) bit() buckets { return 1 << (2*uint64(b.level) + b.number&1) }

func (s buckets) has(b bucket) bool { return s&b.bit() != 0 }

// each calls fn with each level that has buckets in the set.
func (s buckets) each(fn func(level uint8) error) error {
	for s != 0 {
		level := uint8(bits.TrailingZeros64(uint64(s)) / 2)
		s &^= 3 << (2 * level)
		if err := fn(level); err != nil {
			return err
		}
	}
	return nil
}

// takenID is the entry of a message id.
type takenID struct {
	in      bucket
	freeMS  int64 // when it is free again
	located       // of its event, which may be gone
	fresh   bool  // this command took it, and is to write the entry

	replaced bool // an atomic part that is being judged will replace its event
}

// located is where an event stands, and its handle: its position when it was published.
type located struct{ now, handle base.Position }

func (p *partition) idKey(in bucket, id string) []byte {
	p.buf = append(p.bucketKey(in), id...)
	return p.buf
}

// bucketKey returns the first key of a bucket.
func (p *partition) bucketKey(in bucket) []byte {
	p.buf = keys.AppendOrdered(append(p.prefix(keys.FamilyMessageID), in.level), in.number)
	return p.buf
}

// findID looks for a message id that is taken.
func (p *partition) findID(
	r storage.Reader, used buckets, clockMS int64, id string,
) (taken takenID, ok bool, err error) {
	found, err := p.findIDs(r, used, clockMS, []string{id})
	taken, ok = found[id]
	return taken, ok, err
}

// findIDs returns those of the message ids that are taken. It looks in the buckets in use, and
// sorts ids: the engine finds keys faster in their order. Nearly all ids are free, and Get finds
// that out without a search in memory.
func (p *partition) findIDs(
	r storage.Reader, used buckets, clockMS int64, ids []string,
) (found map[string]takenID, err error) {
	slices.Sort(ids)
	if used == 0 || len(ids) == 0 {
		return nil, nil
	}
	found = make(map[string]takenID)
	err = used.each(func(level uint8) error {
		now := bucketAt(level, clockMS)
		for _, in := range [...]bucket{now, now.next()} {
			if !used.has(in) {
				continue
			}
			for _, id := range ids {
				taken, ok, err := p.readID(r, in, id)
				if err != nil {
					return err
				}
				if ok && taken.freeMS > clockMS {
					found[id] = taken
				}
			}
		}
		return nil
	})
	return found, err
}

func (p *partition) readID(r storage.Reader, in bucket, id string) (taken takenID, ok bool, err error) {
	value, ok, err := r.Get(p.idKey(in, id))
	if !ok {
		return taken, false, err
	}
	taken, err = decodeID(p.id, value)
	taken.in = in
	return taken, err == nil, err
}

// findTaken looks for the message ids of events before any of them is written.
func (a *publisher) findTaken(events []NewEvent) (err error) {
	a.ids = a.ids[:0]
	for i := range events {
		if id := events[i].MessageID; id != "" {
			a.ids = append(a.ids, id)
		}
	}
	a.taken, err = a.p.findIDs(a.v, a.meta.Buckets, a.clockMS, a.ids)
	return err
}

// take marks one of these ids as taken until a moment.
func (a *publisher) take(id string, freeMS int64, at located) {
	if freeMS <= a.clockMS {
		return
	}
	if a.taken == nil {
		a.taken = make(map[string]takenID, len(a.ids))
	}
	a.taken[id] = takenID{in: bucketFor(a.clockMS, freeMS), freeMS: freeMS, located: at, fresh: true}
}

// free removes the entry of one of these ids, if it is taken.
func (a *publisher) free(id string) error {
	taken, ok := a.taken[id]
	if !ok {
		return nil
	}
	delete(a.taken, id)
	return a.v.Delete(a.p.idKey(taken.in, id))
}

// writeTaken writes the entries of the ids that were taken, in the order of their keys, because the
// engine inserts them faster than among the events.
func (a *publisher) writeTaken() error {
	for i, id := range a.ids {
		t := a.taken[id]
		if !t.fresh || i > 0 && id == a.ids[i-1] {
			continue
		}
		a.meta.Buckets |= t.in.bit()
		a.value = appendID(a.value[:0], &t)
		if err := a.v.Set(a.p.idKey(t.in, id), a.value); err != nil {
			return err
		}
	}
	return nil
}

// dropBuckets deletes the buckets that passed between two moments by the range's clock.
func (e *editor) dropBuckets(fromMS, toMS int64) error {
	return e.meta.Buckets.each(func(level uint8) error {
		now := bucketAt(level, toMS)
		if bucketAt(level, fromMS) == now {
			return nil
		}
		if plant.On(plant.BucketDroppedEarly) {
			now = now.next()
		}
		lower := bytes.Clone(e.p.bucketKey(bucket{level: level}))
		if err := e.v.DeleteRange(lower, e.p.bucketKey(now)); err != nil {
			return err
		}
		for _, in := range [...]bucket{now, now.next()} { // their bits may be those of buckets that are gone
			left, err := firstUnder(e.v, e.p.bucketKey(in))
			if err != nil {
				return err
			}
			if left == nil {
				e.meta.Buckets &^= in.bit()
			}
		}
		return nil
	})
}

func appendID(b []byte, t *takenID) []byte {
	return appendLocated(codec.AppendNumbers(append(b, idFormat), uint64(t.freeMS)), &t.located)
}

func decodeID(p base.PartitionID, value []byte) (takenID, error) {
	r := codec.NewReader(value)
	r.Format(idFormat, "a message id")
	t := takenID{freeMS: int64(r.Uvarint()), located: readLocated(&r)}
	if t.freeMS < 0 {
		r.Fail("it is free at %d ms", t.freeMS)
	}
	if err := r.End("a message id"); err != nil {
		return takenID{}, decodeError(err, "partition %v", p)
	}
	return t, nil
}
