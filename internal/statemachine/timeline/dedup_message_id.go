package timeline

import (
	"bytes"
	"cmp"
	"math"
	"math/bits"
	"slices"
	"strings"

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
//
// From KeyedIDLevel, an entry belongs to an ID and a key. Such entries have levels of their own, so
// that a lookup stops reading the earlier entries once those have expired.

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
	return bucket{level, uint64(ms / intervalMS(level))}
}

func intervalMS(level uint8) int64 { return shortestBucketMS << (level % firstKeyedLevel) }

func (b bucket) keyed() bool { return b.level >= firstKeyedLevel }

func (b bucket) next() bucket { return bucket{b.level, b.number + 1} }

func (b bucket) nextLevel() bucket { return bucket{level: b.level + 1} }

func (b bucket) endMS() int64 { return int64(b.number+1) * intervalMS(b.level) }

// bucketFor returns the bucket for a message ID that is recorded at nowMS and expires at freeMS.
func bucketFor(nowMS, freeMS int64) bucket {
	return bucketAt(uint8(bits.Len64(uint64(freeMS-nowMS-1)/shortestBucketMS)), freeMS)
}

// bucketUntil returns the bucket for an entry that this command writes.
func (env *Env) bucketUntil(freeMS int64) bucket {
	in := bucketAt(0, freeMS)
	if freeMS > env.clockMS {
		in = bucketFor(env.clockMS, freeMS)
	}
	if env.rules.keyedIDs {
		in.level += firstKeyedLevel
	}
	return in
}

// buckets is a bit set that records which buckets of message IDs are in use. In each level of
// buckets, only two consecutive buckets can hold unexpired IDs. Each level therefore needs only two
// bits: one for its even-numbered bucket, and one for its odd-numbered bucket.
// The second word has the keyed levels.
type buckets [2]uint64

const (
	firstKeyedLevel = 32
	bucketLevels    = 2 * firstKeyedLevel
)

func (b bucket) word() uint8 { return b.level / firstKeyedLevel }

func (b bucket) bit() uint64 { return 1 << (2*uint64(b.level%firstKeyedLevel) + b.number&1) }

func (s buckets) has(b bucket) bool { return s[b.word()]&b.bit() != 0 }

func (s *buckets) add(b bucket) { s[b.word()] |= b.bit() }

func (s *buckets) remove(b bucket) { s[b.word()] &^= b.bit() }

// each calls fn for every level of the bucket hierarchy that has a bucket in the set s, in
// ascending order.
func (s buckets) each(fn func(level uint8) error) error {
	for i, word := range s {
		for word != 0 {
			level := uint8(bits.TrailingZeros64(word) / 2)
			word &^= 3 << (2 * level)
			if err := fn(uint8(i)*firstKeyedLevel + level); err != nil {
				return err
			}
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

	// described is set if the next two fields are valid. An entry from before KeyedIDLevel has them
	// only if a lookup has found its event.
	described bool
	enqueue
	expires   bool // the event has HeaderExpires, so it can lapse
	cancelled bool // the ID is free, except against a retry of its enqueue

	replaced bool // an earlier publish, validated but not written yet, will replace this event
}

// describe makes the entry remember what a duplicate must know of its event.
func (t *takenID) describe(e *Event) {
	t.described = true
	t.enqueue = enqueueOf(e.Headers)
	t.expires = expiresHeader.stored(e.Headers) != 0
}

// expiredID is the ID of an event that is due at once, in a topic without a deduplication window.
// It deduplicates nothing, but must find the event until all groups have finished it.
type expiredID struct {
	name  jobName
	entry takenID
}

// located holds two positions of an event: its current position (`now`), and the position at which
// it was first published (`handle`).
type located struct{ now, handle base.Position }

func (p *partition) idKey(in bucket, name jobName) []byte {
	if in.keyed() {
		p.buf = keys.AppendOrdered(p.keyedIDPrefix(in, name.id), name.key)
	} else {
		p.buf = append(p.bucketKey(in), name.id...)
	}
	return p.buf
}

// keyedIDPrefix returns the common prefix of an ID's entries in a keyed bucket.
func (p *partition) keyedIDPrefix(in bucket, id string) []byte {
	p.buf = codec.AppendBytes(p.bucketKey(in), id)
	return p.buf
}

// bucketKey returns the first key of a bucket.
func (p *partition) bucketKey(in bucket) []byte {
	p.buf = keys.AppendOrdered(append(p.prefix(keys.FamilyMessageID), in.level), in.number)
	return p.buf
}

// findID returns the deduplication entry of a name; ok is false if there is no unexpired entry.
func (p *partition) findID(
	r storage.Reader, used buckets, clockMS int64, name jobName,
) (taken takenID, ok bool, err error) {
	found := make(map[jobName]takenID)
	if err := p.findIDs(r, used, clockMS, []jobName{name}, found); err != nil {
		return taken, false, err
	}
	taken, ok = found[name]
	return taken, ok, nil
}

// findIDs adds the unexpired deduplication entries of the given names to `found`. Entries are
// grouped into buckets by expiry time. Only the buckets in the set `used` are read.
//
// findIDs sorts the slice `names` in place, because lookups are faster in key order. It calls Get
// for each name instead of using an iterator. Nearly all names are absent, and Get can detect that
// without searching the store.
func (p *partition) findIDs(
	r storage.Reader, used buckets, clockMS int64, names []jobName, found map[jobName]takenID,
) error {
	slices.SortFunc(names, compareNames)
	return used.each(func(level uint8) error {
		now := bucketAt(level, clockMS)
		for _, in := range [...]bucket{now, now.next()} {
			if !used.has(in) {
				continue
			}
			for _, name := range names {
				taken, ok, err := p.readID(r, in, name)
				if err != nil {
					return err
				}
				if !ok || taken.freeMS <= clockMS {
					continue
				}
				ok, err = p.belongsTo(r, clockMS, &taken, name)
				if err != nil {
					return err
				}
				if ok {
					found[name] = taken
				}
			}
		}
		return nil
	})
}

// compareNames orders names almost like the keys of a keyed bucket.
func compareNames(a, b jobName) int {
	if len(a.id) != len(b.id) {
		return len(a.id) - len(b.id)
	}
	if order := strings.Compare(a.id, b.id); order != 0 {
		return order
	}
	return cmp.Compare(a.key, b.key)
}

// belongsTo reports whether an entry with the name's ID also has its key. An entry from before
// KeyedIDLevel takes its key and description from its event. Once that is gone, the entry protects
// the ID under every key.
func (p *partition) belongsTo(r storage.Reader, clockMS int64, entry *takenID, name jobName) (bool, error) {
	if entry.in.keyed() || name.anyKey {
		return true, nil
	}
	e, err := p.findEvent(r, clockMS, &Ref{Position: entry.now})
	if err != nil {
		return false, err
	}
	if e == nil {
		return true, nil
	}
	entry.describe(e)
	return name.matches(e), nil
}

func (p *partition) readID(r storage.Reader, in bucket, name jobName) (taken takenID, ok bool, err error) {
	value, ok, err := r.Get(p.idKey(in, name))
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

// findTaken looks up which of the events' names are already in use. It stores the names in a.names,
// and their deduplication entries in a.taken. Call it before writing any of the events.
func (a *publisher) findTaken(events []NewEvent) error {
	a.names = a.names[:0]
	for i := range events {
		if e := &events[i]; e.MessageID != "" {
			a.names = append(a.names, a.nameOfNew(e))
		}
	}
	if a.taken == nil {
		a.taken = make(map[jobName]takenID, len(a.names))
	}
	clear(a.taken) // All partitions of a command use the same map.
	return a.findReserved(a.names, a.taken)
}

// take marks a name as used by an event until the time freeMS, by creating a deduplication entry.
// The entry stays in memory until writeTaken writes it. The caller must first look up the name with
// findTaken.
func (a *publisher) take(name jobName, freeMS int64, ev *Event) {
	freeMS = max(freeMS, a.clockMS)
	entry := takenID{in: a.bucketUntil(freeMS), freeMS: freeMS, located: located{ev.Position, ev.Handle}, fresh: true}
	if a.rules.keyedIDs {
		entry.describe(ev)
	}
	if freeMS > a.clockMS {
		a.taken[name] = entry
	} else if a.rules.keepJobs {
		a.expired = append(a.expired, expiredID{name, entry})
	}
}

// free deletes the deduplication entry of a name, if there is one. The caller must first have
// looked up the name with findTaken.
func (a *publisher) free(name jobName) error {
	taken, ok := a.taken[name]
	if !ok {
		return nil
	}
	delete(a.taken, name)
	if err := a.v.Delete(a.p.idKey(taken.in, name)); err != nil {
		return err
	}
	if !a.rules.keyedIDs || taken.now.DueMS > a.clockMS {
		return nil
	}
	return a.unnameRecords(taken.now)
}

// writeTaken writes the deduplication entries that this command has created for message IDs. It
// writes them together and in key order, which is faster than writing each entry along with its
// event.
func (a *publisher) writeTaken() error {
	for _, e := range a.expired {
		a.value = appendID(a.value[:0], &e.entry)
		if err := a.v.Set(a.p.idKey(e.entry.in, e.name), a.value); err != nil {
			return err
		}
	}
	a.expired = nil
	for i, name := range a.names {
		t := a.taken[name]
		if !t.fresh || (i > 0 && name == a.names[i-1]) {
			continue
		}
		if err := a.writeID(name, &t); err != nil {
			return err
		}
	}
	return nil
}

// writeID writes an unexpired entry.
func (e *editor) writeID(name jobName, t *takenID) error {
	e.meta.Buckets.add(t.in)
	e.value = appendID(e.value[:0], t)
	return e.v.Set(e.p.idKey(t.in, name), e.value)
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
				e.meta.Buckets.remove(in)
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
		if needed := bucketAt(first.level, max(0, min(neededMS, e.idClockMS()))); first.number < needed.number {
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

// Flags of a described entry. The values are stored on disk; never renumber them.
const (
	idCancelled = 1 << iota
	idExpires
)

func appendID(b []byte, t *takenID) []byte {
	if !t.described {
		return appendLocated(codec.AppendNumbers(append(b, idFormat), uint64(t.freeMS)), &t.located)
	}
	b = appendLocated(codec.AppendNumbers(append(b, idFormatDescribed), uint64(t.freeMS)), &t.located)
	b = codec.AppendNumbers(b, t.task, t.origin)
	return append(b, codec.Flag(idCancelled, t.cancelled)|codec.Flag(idExpires, t.expires))
}

func decodeID(p base.PartitionID, value []byte) (takenID, error) {
	r := codec.NewReader(value)
	described := len(value) > 0 && value[0] == idFormatDescribed
	if described {
		r.Byte()
	} else {
		r.Format(idFormat, "a message ID entry")
	}
	t := takenID{freeMS: int64(r.Uvarint()), located: readLocated(&r), described: described}
	if described {
		t.enqueue = enqueue{task: r.Uvarint(), origin: r.Uvarint()}
		flags := r.Byte()
		if flags > idCancelled|idExpires {
			r.Fail("a message ID entry has the unknown flags %x", flags)
		}
		t.cancelled = flags&idCancelled != 0
		t.expires = flags&idExpires != 0
	}
	if t.freeMS < 0 {
		r.Fail("the expiry time %d ms is negative", t.freeMS)
	}
	if err := r.End("a message ID entry"); err != nil {
		return takenID{}, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return t, nil
}
