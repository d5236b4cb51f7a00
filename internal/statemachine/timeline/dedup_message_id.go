package timeline

import (
	"bytes"
	"math"
	"math/bits"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Publishes are deduplicated by message ID. Publishing an event stores a deduplication entry for
// its ID. The ID counts as "taken" until that entry expires, according to the range's replicated
// clock.
//
// Entries are grouped into buckets by expiry time, as in a hierarchical timing wheel. A single
// DeleteRange can then remove a whole bucket of expired IDs.
//
// Buckets are arranged in levels, and the time interval of a bucket doubles with each level. An ID
// goes into the lowest level whose interval is at least the ID's remaining lifetime. In each level,
// only two buckets can therefore hold unexpired IDs: the current one and the next.

// shortestBucketMS is the time interval of the smallest (level 0) buckets of message IDs. The
// interval doubles with each level, and reaches 7 days at level 7.
const shortestBucketMS = base.DefaultDedupWindowMS >> 7

// bucket identifies a set of message IDs that expire within the same time interval. The level
// determines the length of the interval.
type bucket struct {
	level  uint8
	number uint64 // index of the interval, counted from the Unix epoch
}

// bucketAt returns the bucket at the given level whose time interval contains `ms`, a Unix time in
// milliseconds.
func bucketAt(level uint8, ms int64) bucket {
	return bucket{level, uint64(ms / (shortestBucketMS << level))}
}

func (b bucket) next() bucket { return bucket{b.level, b.number + 1} }

func (b bucket) nextLevel() bucket { return bucket{level: b.level + 1} }

func (b bucket) endMS() int64 { return int64(b.number+1) * (shortestBucketMS << b.level) }

// bucketFor returns the bucket for a message ID that is recorded at nowMS and expires at freeMS.
func bucketFor(nowMS, freeMS int64) bucket {
	return bucketAt(uint8(bits.Len64(uint64(freeMS-nowMS-1)/shortestBucketMS)), freeMS)
}

// buckets is a bit set that records which buckets of message IDs are in use. In each level of
// buckets, only two consecutive buckets can hold unexpired IDs. Each level therefore needs only two
// bits: one for its even-numbered bucket, and one for its odd-numbered bucket.
type buckets uint64

const bucketLevels = 32

func (b bucket) bit() buckets { return 1 << (2*uint64(b.level) + b.number&1) }

func (s buckets) has(b bucket) bool { return s&b.bit() != 0 }

// each calls fn for every level of the bucket hierarchy that has a bucket in the set s.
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

// takenID is the deduplication entry of a message ID.
type takenID struct {
	in      bucket
	freeMS  int64 // when the ID expires, in Unix milliseconds
	located       // the event's current and original position; the event may no longer exist
	fresh   bool  // this command created the entry and has not written it yet

	replaced bool // an earlier publish, validated but not written yet, will replace this event
}

// expiredID is the ID of an event that is due at once, in a topic without a deduplication window.
// It deduplicates nothing, but must find the event until all groups have finished it.
type expiredID struct {
	id string
	located
}

// located holds two positions of an event: its current position (`now`), and the position at which
// it was first published (`handle`).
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

// findID returns the deduplication entry of a message ID; ok is false if there is no unexpired
// entry.
func (p *partition) findID(
	r storage.Reader, used buckets, clockMS int64, id string,
) (taken takenID, ok bool, err error) {
	found := make(map[string]takenID)
	if err := p.findIDs(r, used, clockMS, []string{id}, found); err != nil {
		return taken, false, err
	}
	taken, ok = found[id]
	return taken, ok, nil
}

// findIDs adds the unexpired deduplication entries of the given message IDs to `found`. Entries are
// grouped into buckets by expiry time. Only the buckets in the set `used` are read.
//
// findIDs sorts the slice `ids` in place, because lookups are faster in key order. It calls Get for
// each ID instead of using an iterator. Nearly all IDs are absent, and Get can detect that without
// searching the store.
func (p *partition) findIDs(
	r storage.Reader, used buckets, clockMS int64, ids []string, found map[string]takenID,
) error {
	slices.Sort(ids)
	return used.each(func(level uint8) error {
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
}

func (p *partition) readID(r storage.Reader, in bucket, id string) (taken takenID, ok bool, err error) {
	value, ok, err := r.Get(p.idKey(in, id))
	if err != nil {
		return taken, false, err
	}
	if !ok {
		return taken, false, nil
	}
	taken, err = decodeID(p.id, value)
	if err != nil {
		return taken, false, err
	}
	taken.in = in
	return taken, true, nil
}

// findTaken looks up which of the events' message IDs are already in use. It stores the IDs in
// a.ids, and their deduplication entries in a.taken. Call it before writing any of the events.
func (a *publisher) findTaken(events []NewEvent) error {
	a.ids = a.ids[:0]
	for i := range events {
		if id := events[i].MessageID; id != "" {
			a.ids = append(a.ids, id)
		}
	}
	if a.taken == nil {
		a.taken = make(map[string]takenID, len(a.ids))
	}
	clear(a.taken) // All partitions of a command use the same map.
	return a.p.findIDs(a.v, a.meta.Buckets, a.clockMS, a.ids, a.taken)
}

// take marks a message ID as used until the time freeMS, by creating a deduplication entry. The
// entry stays in memory until writeTaken writes it. The caller must first look up the ID with
// findTaken.
func (a *publisher) take(id string, freeMS int64, at located) {
	if freeMS <= a.clockMS {
		if a.rules.keepJobs {
			a.expired = append(a.expired, expiredID{id, at})
		}
		return
	}
	a.taken[id] = takenID{in: bucketFor(a.clockMS, freeMS), freeMS: freeMS, located: at, fresh: true}
}

// free deletes the deduplication entry of a message ID, if there is one. The caller must first have
// looked up the ID with findTaken.
func (a *publisher) free(id string) error {
	taken, ok := a.taken[id]
	if !ok {
		return nil
	}
	delete(a.taken, id)
	return a.v.Delete(a.p.idKey(taken.in, id))
}

// writeTaken writes the deduplication entries that this command has created for message IDs. It
// writes them together and in key order, which is faster than writing each entry along with its
// event.
func (a *publisher) writeTaken() error {
	for _, e := range a.expired {
		a.value = appendID(a.value[:0], &takenID{freeMS: a.clockMS, located: e.located})
		if err := a.v.Set(a.p.idKey(bucketAt(0, a.clockMS), e.id), a.value); err != nil {
			return err
		}
	}
	a.expired = nil
	for i, id := range a.ids {
		t := a.taken[id]
		if !t.fresh || (i > 0 && id == a.ids[i-1]) {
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

// dropBuckets deletes the buckets whose message IDs expired while the range's replicated clock
// advanced from fromMS to toMS. With keepJobs, it only excludes them from deduplication, and
// leaves the rest to dropPassedBuckets.
func (e *editor) dropBuckets(fromMS, toMS int64) error {
	return e.meta.Buckets.each(func(level uint8) error {
		now := bucketAt(level, toMS)
		if bucketAt(level, fromMS) == now {
			return nil
		}
		if !e.rules.keepJobs {
			if err := e.deleteBucketsBefore(now); err != nil {
				return err
			}
		}
		// Each bit in e.meta.Buckets is shared by several buckets, including the deleted ones. Keep
		// a bit set only if the current or the next bucket still has entries.
		for _, in := range [...]bucket{now, now.next()} {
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

// deleteBucketsBefore deletes the earlier buckets of the same level.
func (e *editor) deleteBucketsBefore(b bucket) error {
	lower := bytes.Clone(e.p.bucketKey(bucket{level: b.level}))
	return e.v.DeleteRange(lower, e.p.bucketKey(b))
}

// dropPassedBuckets deletes the expired buckets whose events every cursor has passed. An ID never
// expires before its event is due, so a bucket's end bounds the due times of its events.
func (e *editor) dropPassedBuckets(groups []Group) error {
	neededMS, err := e.p.firstUnpassed(e.v, groups, e.clockMS)
	if err != nil {
		return err
	}
	return e.p.eachBucket(e.v, func(first bucket) (next bucket, err error) {
		if needed := bucketAt(first.level, min(neededMS, e.clockMS)); first.number < needed.number {
			err = e.deleteBucketsBefore(needed)
		}
		return first.nextLevel(), err
	})
}

// firstUnpassed returns the due time of the first due event that lies after some group's cursor,
// or math.MaxInt64.
func (p *partition) firstUnpassed(r storage.Reader, groups []Group, clockMS int64) (int64, error) {
	w, err := p.events(r, lowestCursor(groups, clockMS), endOf(clockMS))
	if err != nil {
		return 0, err
	}
	if !w.ok {
		return math.MaxInt64, w.Close()
	}
	return w.at.DueMS, w.Close()
}

// eachBucket calls fn for the first stored bucket, whether or not it has expired. It continues with
// the first one at or after the bucket that fn returns.
func (p *partition) eachBucket(r storage.Reader, fn func(bucket) (bucket, error)) (err error) {
	prefix := bytes.Clone(p.prefix(keys.FamilyMessageID))
	it, err := r.NewIter(prefix, base.PrefixEnd(prefix))
	if err != nil {
		return err
	}
	defer closeInto(&err, it)
	for next := (bucket{}); it.SeekGE(bytes.Clone(p.bucketKey(next))); {
		stored, valid := decodeBucket(it.Key()[len(prefix):])
		if !valid {
			return fault.New(fault.Corrupt, "key %x of partition %v is not a valid message ID key", it.Key(), p.id)
		}
		next, err = fn(stored)
		if err != nil {
			return err
		}
	}
	return it.Error()
}

// decodeBucket returns the bucket with which the suffix of a message ID's key starts.
func decodeBucket(suffix []byte) (b bucket, valid bool) {
	if len(suffix) == 0 {
		return bucket{}, false
	}
	number, _, err := keys.DecodeOrdered(suffix[1:])
	if err != nil {
		return bucket{}, false
	}
	return bucket{suffix[0], number}, suffix[0] < bucketLevels
}

func appendID(b []byte, t *takenID) []byte {
	return appendLocated(codec.AppendNumbers(append(b, idFormat), uint64(t.freeMS)), &t.located)
}

func decodeID(p base.PartitionID, value []byte) (takenID, error) {
	r := codec.NewReader(value)
	r.Format(idFormat, "a message ID entry")
	t := takenID{freeMS: int64(r.Uvarint()), located: readLocated(&r)}
	if t.freeMS < 0 {
		r.Fail("the expiry time %d ms is negative", t.freeMS)
	}
	if err := r.End("a message ID entry"); err != nil {
		return takenID{}, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return t, nil
}
