package timeline

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
)

// From KeyedIDLevel, a job is identified by its message ID and its ordering key. Indexes and
// references have a digest in place of the key.

// KeyDigest returns the number that stands for an ordering key in the name of a job, or 0 if the
// key is empty. Unlike KeyHash, it is a cryptographic hash, because keys often come from an
// application's users, and one of them must not be able to name the jobs of another.
func KeyDigest(key []byte) uint64 {
	if len(key) == 0 {
		return 0
	}
	sum := sha256.Sum256(key)
	return max(1, binary.BigEndian.Uint64(sum[:]))
}

// jobName identifies a job within a partition. The zero value is the name of an event without an
// ID.
type jobName struct {
	id  string
	key uint64 // a KeyDigest
	// anyKey makes the name match every key, as all names do below KeyedIDLevel.
	anyKey bool
}

// nameOf returns the name of the job with an ID and a key.
func (env *Env) nameOf(id string, key []byte) jobName {
	switch {
	case id == "":
		return jobName{}
	case !env.rules.keyedIDs:
		return jobName{id: id, anyKey: true}
	}
	return jobName{id: id, key: KeyDigest(key)}
}

// lastName spares a publish most digests, because consecutive events often have the same key.
type lastName struct {
	key  []byte // refers to the command's memory
	name jobName
}

// nameOfNew is like nameOf, for an event of the command.
func (a *publisher) nameOfNew(e *NewEvent) jobName {
	if e.MessageID == "" {
		return jobName{}
	}
	if a.last.name.id == "" || !bytes.Equal(a.last.key, e.OrderingKey) {
		a.last = lastName{e.OrderingKey, a.nameOf(e.MessageID, e.OrderingKey)}
	}
	name := a.last.name
	name.id = e.MessageID
	return name
}

// atLevel returns a reference as the range's feature level understands it.
func (env *Env) atLevel(ref *Ref) *Ref {
	if env.rules.keyedIDs || ref.MessageID == "" {
		return ref
	}
	return &Ref{MessageID: ref.MessageID, AnyKey: true}
}

func (r *Ref) name() jobName { return jobName{r.MessageID, r.KeyDigest, r.AnyKey} }

func (n jobName) matches(e *Event) bool {
	return e.MessageID == n.id && (n.anyKey || KeyDigest(e.OrderingKey) == n.key)
}

// hash returns the number under which retry lists, dead letters and records index a name. Only its
// lower half depends on the key, so that the jobs with one ID share a prefix of idPrefixBytes.
func (n jobName) hash() uint64 { return KeyHash([]byte(n.id)) ^ uint64(uint32(n.key)) }

const idPrefixBytes = 4

// hashes returns all numbers under which a name can be indexed. The entries from before
// KeyedIDLevel have the hash of the ID alone.
func (n jobName) hashes() []uint64 {
	plain := jobName{id: n.id}.hash()
	if n.hash() == plain {
		return []uint64{plain}
	}
	return []uint64{n.hash(), plain}
}

// idHash returns the hash of an event's name, or 0 if the event has no ID.
func (env *Env) idHash(e *Event) uint64 { return env.nameOf(e.MessageID, e.OrderingKey).hash() }

// SameTask reports whether two events with these headers run the same task, or both run none.
func SameTask(a, b []Header) bool {
	return bytes.Equal(headerValue(a, headerTask), headerValue(b, headerTask))
}

// enqueue is what the entry of an ID remembers of the event's headers, which it can outlive. Each
// hash is 0 if its header is absent.
type enqueue struct {
	task uint64
	// origin is the hash of HeaderOrigin, or else of HeaderSeed. It is the same in every retry of a
	// step or an outbox row.
	origin uint64
}

func enqueueOf(headers []Header) enqueue {
	const taskBits = 35 // Five bytes on disk suffice, because a collision only misses a mistake.
	task := KeyHash(headerValue(headers, headerTask))
	origin := headerValue(headers, HeaderOrigin)
	if len(origin) == 0 {
		origin = headerValue(headers, HeaderSeed)
	}
	return enqueue{
		task:   (task ^ task>>taskBits) & (1<<taskBits - 1),
		origin: KeyHash(origin),
	}
}

// isRetryOf reports whether both come from the same call in a step, or from the same outbox row.
func (e enqueue) isRetryOf(first enqueue) bool { return e.origin != 0 && e == first }
