// Package keys encodes every key on disk. There are two kinds of keys:
//   - A logical key identifies an object: a system record, a user's key, or a partition of a topic.
//   - A physical key is what the storage engine stores: the tuple (family, logical key, suffix).
//     The family is a one-byte prefix, similar to a column family. The suffix distinguishes the
//     records of one object.
//
// Physical keys sort bytewise, so a range owns the same logical span in every family. The encoding
// is stored on disk and must never change.
package keys

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Family is the first byte of a physical key. It specifies the kind of record that is stored under
// the key.
type Family byte

// These are the key families. A key in FamilyRangeState contains a range ID. A key in any other
// family contains a logical key and then a suffix, which the family's comment describes.
const (
	FamilyRangeState Family = 0x01 // state record of a range
	FamilyVersion    Family = 0x10 // MVCC versions of keys; the key suffix is the inverted timestamp
	FamilyLock       Family = 0x11 // locks held by multi-range transactions
	FamilyTxn        Family = 0x12 // records of multi-range transactions; the key suffix is the attempt ID
	FamilyLease      Family = 0x13 // key leases, and their lists of keys; see package lease
	FamilyPartition  Family = 0x20 // metadata record of a partition
	FamilyTimeline   Family = 0x21 // events; the key suffix is the event's position (due time and sequence)
	// FamilyMessageID holds the message IDs that are reserved for deduplication. IDs are grouped
	// into buckets by expiry time, as in a timing wheel. The key suffix is the bucket's level, the
	// bucket's number and the message ID.
	FamilyMessageID Family = 0x22
	FamilyMoved     Family = 0x23 // maps a rescheduled event's original sequence number to its new position
	FamilyGroup     Family = 0x24 // consumer groups and their cursors; the key suffix is the group ID
	// FamilyAcked records the events that a consumer group has acked ahead of its cursor. The key
	// suffix is the group ID and the event's position.
	FamilyAcked  Family = 0x25
	FamilyRetry  Family = 0x26 // events awaiting redelivery; the key suffix is group ID and event position
	FamilyDead   Family = 0x27 // dead-letter queues; the key suffix is group ID and entry number
	FamilyJob    Family = 0x28 // records of jobs; the key suffix starts with the group ID, or 0 for signals
	FamilyIntent Family = 0x29 // transactions' uncommitted event operations, and their locks
	FamilyTimer  Family = 0x2a // schedules, and their index by the time up to which they are planned
	// FamilyRequest records publish requests, so that their retries can be deduplicated. Each
	// record describes consecutive events of one request. The key suffix consists of the request's
	// time in minutes, the request ID, the index of the first event, and the number of events.
	FamilyRequest Family = 0x2b
	// FamilyCountCheckpoint holds checkpoints that speed up counting events. A checkpoint stores
	// how many events a partition has up to a certain position. The key suffix is that position.
	// Checkpoints are written only for positions that are already due, according to the range's
	// replicated clock.
	FamilyCountCheckpoint Family = 0x2c
	FamilyKeyIndex        Family = 0x2d // index of events by ordering key and sequence, if the topic enables it
	// FamilyGuard lists the events whose guard (delivery condition) has not been evaluated yet. The
	// key suffix is the event's position.
	FamilyGuard Family = 0x2e
)

// SpanFamilies lists the key families whose keys contain a logical key, in sort order. In each of
// these families, a range owns the keys whose logical key is within the range's span.
var SpanFamilies = []Family{
	FamilyVersion, FamilyLock, FamilyTxn, FamilyLease, FamilyPartition, FamilyTimeline, FamilyMessageID,
	FamilyMoved, FamilyGroup, FamilyAcked, FamilyRetry, FamilyDead, FamilyJob,
	FamilyIntent, FamilyTimer, FamilyRequest, FamilyCountCheckpoint, FamilyKeyIndex, FamilyGuard,
}

// PersistentFamilies lists the same key families as SpanFamilies, except for the three that hold
// only the state of transactions in progress.
var PersistentFamilies = slices.DeleteFunc(slices.Clone(SpanFamilies), func(f Family) bool {
	return f == FamilyLock || f == FamilyTxn || f == FamilyIntent
})

// A logical key starts with one of these tag bytes.
const (
	tagKeyspace = 0x02
	tagTopic    = 0x03
)

// AppendOrdered appends an order-preserving encoding of n: one length byte, followed by the
// shortest big-endian representation. The encodings sort in the same order as the numbers.
func AppendOrdered(b []byte, n uint64) []byte {
	var buf [8]byte
	binary.BigEndian.PutUint64(buf[:], n)
	i := 0
	for i < 8 && buf[i] == 0 {
		i++
	}
	b = append(b, byte(8-i))
	return append(b, buf[i:]...)
}

// DecodeOrdered decodes a number that AppendOrdered encoded, and returns the rest of b.
func DecodeOrdered(b []byte) (n uint64, rest []byte, err error) {
	if len(b) == 0 || b[0] > 8 || len(b) < 1+int(b[0]) {
		return 0, nil, fmt.Errorf("order-preserving number %x is truncated or has an invalid length byte", b)
	}
	l := int(b[0])
	if l > 0 && b[1] == 0 {
		return 0, nil, fmt.Errorf("order-preserving number %x must not have leading zero bytes", b)
	}
	for _, c := range b[1 : 1+l] {
		n = n<<8 | uint64(c)
	}
	return n, b[1+l:], nil
}

// User returns the logical key for a user's key, by prefixing it with the keyspace ID.
func User(ks base.KeyspaceID, key []byte) []byte {
	b := make([]byte, 0, 11+len(key))
	b = AppendOrdered(append(b, tagKeyspace), uint64(ks))
	return append(b, key...)
}

// DecodeUser is the inverse of User: it splits a logical key into the keyspace ID and the user's
// key. The returned key shares memory with the argument.
func DecodeUser(logical []byte) (ks base.KeyspaceID, key []byte, err error) {
	if len(logical) == 0 || logical[0] != tagKeyspace {
		return 0, nil, fmt.Errorf("logical key %x is not in a keyspace", logical)
	}
	n, rest, err := DecodeOrdered(logical[1:])
	return base.KeyspaceID(n), rest, err
}

// UserKey strips the keyspace prefix from a logical key, and returns the user's key. The result
// shares memory with the argument. The caller must pass a key that the function User produced,
// because UserKey does not validate it.
func UserKey(logical []byte) []byte {
	if len(logical) < 2 {
		return nil
	}
	return logical[min(2+int(logical[1]), len(logical)):]
}

// KeyspaceSpan returns the logical span of a keyspace.
func KeyspaceSpan(ks base.KeyspaceID) base.Span {
	start := User(ks, nil)
	return base.Span{Start: start, End: base.PrefixEnd(start)}
}

// UserSpan returns the logical span of [start, end) in a keyspace. An empty end means the end
// of the keyspace.
func UserSpan(ks base.KeyspaceID, start, end []byte) base.Span {
	s := base.Span{Start: User(ks, start)}
	if len(end) == 0 {
		s.End = KeyspaceSpan(ks).End
	} else {
		s.End = User(ks, end)
	}
	return s
}

// Partition returns the logical key of a partition.
func Partition(p base.PartitionID) []byte { return AppendPartition(make([]byte, 0, PartitionSize), p) }

// PartitionSize is the maximum length of a partition's logical key, in bytes.
const PartitionSize = 1 + 9 + 5

// AppendPartition appends the logical key of a partition.
func AppendPartition(b []byte, p base.PartitionID) []byte {
	return AppendOrdered(AppendOrdered(append(b, tagTopic), uint64(p.Topic)), uint64(p.Partition))
}

// DecodePartition is the inverse of Partition: it decodes the logical key of a partition.
func DecodePartition(logical []byte) (base.PartitionID, error) {
	if len(logical) == 0 || logical[0] != tagTopic {
		return base.PartitionID{}, fmt.Errorf("logical key %x is not the key of a topic partition", logical)
	}
	t, rest, err := DecodeOrdered(logical[1:])
	if err != nil {
		return base.PartitionID{}, err
	}
	p, rest, err := DecodeOrdered(rest)
	if err != nil || len(rest) != 0 || p > 1<<32-1 {
		return base.PartitionID{}, fmt.Errorf("logical key %x is not the key of a topic partition", logical)
	}
	return base.PartitionID{Topic: base.TopicID(t), Partition: base.Partition(p)}, nil
}

// PartitionSpan returns the logical span of the partitions [from, to) of a topic.
func PartitionSpan(t base.TopicID, from, to base.Partition) base.Span {
	return base.Span{
		Start: Partition(base.PartitionID{Topic: t, Partition: from}),
		End:   Partition(base.PartitionID{Topic: t, Partition: to}),
	}
}

// appendEscaped appends the logical key s to a physical key, and escapes each 0x00 byte as 0x00
// 0xff. The pair 0x00 0x01 is reserved for terminating the logical key. This encoding preserves the
// sort order, and ensures that no terminated logical key is a prefix of another.

func appendEscaped(b, s []byte) []byte {
	for {
		i := bytes.IndexByte(s, 0)
		if i < 0 {
			return append(b, s...)
		}
		b = append(b, s[:i]...)
		b = append(b, 0, 0xff)
		s = s[i+1:]
	}
}

// spareCapacity is the number of extra bytes that are allocated for a new key, to leave room for
// escape bytes and a suffix.
const spareCapacity = 20

// AppendPrefix appends the beginning of a physical key: the family byte, the escaped logical key
// and the terminator. The caller may then append a suffix.
func AppendPrefix(b []byte, f Family, logical []byte) []byte {
	b = slices.Grow(b, 1+len(logical)+2+spareCapacity) // usually avoids any further allocation
	b = appendEscaped(append(b, byte(f)), logical)
	return append(b, 0, 1)
}

// prefixLen returns the length of the physical key k without its suffix. It returns -1 if k lacks
// the terminator that ends the logical key.
func prefixLen(k []byte) int {
	for i := 1; i < len(k); {
		j := bytes.IndexByte(k[i:], 0)
		if j < 0 || i+j+1 >= len(k) {
			return -1
		}
		i += j
		if k[i+1] == 1 {
			return i + 2
		}
		i += 2
	}
	return -1
}

// Split returns the length of the prefix of k that the storage engine puts into its Bloom filters.
// For an MVCC version, that prefix is the key without its timestamp. For other records, it is the
// whole key.
func Split(k []byte) int {
	if len(k) > 0 && Family(k[0]) == FamilyVersion {
		if n := prefixLen(k); n >= 0 {
			return n
		}
	}
	return len(k)
}

// Owner returns a prefix of a physical key: its family, and its keyspace or partition. If an ID
// contains a zero byte, the prefix is shorter, and covers some neighbouring IDs too.
func Owner(k []byte) []byte {
	if len(k) < 3 || Family(k[0]) == FamilyRangeState {
		return k[:min(len(k), 1)]
	}
	n := 3 + int(k[2])
	if k[1] == tagTopic && n < len(k) {
		n += 1 + int(k[n])
	}
	return k[:min(n, len(k))]
}

// OfOneKey reports whether the physical key interval [lower, upper) can contain only MVCC versions
// of a single logical key.
func OfOneKey(lower, upper []byte) bool {
	if len(lower) == 0 || Family(lower[0]) != FamilyVersion {
		return false
	}
	n := prefixLen(lower)
	return n > 0 && len(upper) == n && bytes.Equal(lower[:n-1], upper[:n-1]) && upper[n-1] == lower[n-1]+1
}

// Sequence returns the length of the prefix that identifies the series to which k belongs, or 0 if
// k belongs to no series. A series is a set of keys that are mostly written in ascending order,
// such as the events of one partition.
func Sequence(k []byte) int {
	if len(k) == 0 || Family(k[0]) != FamilyTimeline {
		return 0
	}
	return max(prefixLen(k), 0)
}

// Decode splits a physical key into its family, logical key and suffix. The key's family must be
// one of SpanFamilies. The returned suffix shares memory with k. The logical key also shares memory
// with k, unless it contained escaped bytes.
func Decode(k []byte) (f Family, logical, suffix []byte, err error) {
	n := prefixLen(k)
	if n < 0 {
		return 0, nil, nil, fmt.Errorf("physical key %x has no terminator", k)
	}
	esc := k[1 : n-2]
	if bytes.IndexByte(esc, 0) < 0 {
		return Family(k[0]), esc, k[n:], nil
	}
	logical = make([]byte, 0, len(esc))
	for i := 0; i < len(esc); i++ {
		logical = append(logical, esc[i])
		if esc[i] == 0 {
			if i+1 >= len(esc) || esc[i+1] != 0xff {
				return 0, nil, nil, fmt.Errorf("physical key %x contains an invalid escape sequence", k)
			}
			i++
		}
	}
	return Family(k[0]), logical, k[n:], nil
}

// FamilySpan converts the logical span s to the interval [lower, upper) of physical keys in family
// f.
func FamilySpan(f Family, s base.Span) (lower, upper []byte) {
	b := make([]byte, 0, 2+len(s.Start)+len(s.End)+spareCapacity)
	b = appendEscaped(append(b, byte(f)), s.Start)
	n := len(b)
	if len(s.End) == 0 {
		b = append(b, byte(f)+1)
	} else {
		b = appendEscaped(append(b, byte(f)), s.End)
	}
	return b[:n:n], b[n:]
}

// AppendVersion appends the physical key of an MVCC version. Newer versions of a key sort first.
func AppendVersion(b, logical []byte, ts base.Timestamp) []byte {
	return AppendVersionSuffix(AppendPrefix(b, FamilyVersion, logical), ts)
}

// AppendVersionSuffix appends the timestamp at the end of an MVCC version's physical key. It
// inverts the timestamp's bits, so that newer versions sort first.
func AppendVersionSuffix(b []byte, ts base.Timestamp) []byte {
	return binary.BigEndian.AppendUint64(b, ^uint64(ts))
}

// VersionTimestamp decodes the timestamp at the end of the physical key of an MVCC version.
func VersionTimestamp(suffix []byte) (base.Timestamp, error) {
	if len(suffix) != 8 {
		return 0, fmt.Errorf("the timestamp at the end of an MVCC key must be 8 bytes long, got %x", suffix)
	}
	return base.Timestamp(^binary.BigEndian.Uint64(suffix)), nil
}

// AppendPosition appends an event's position. The encodings sort in the same order as the
// positions.
func AppendPosition(b []byte, p base.Position) []byte {
	b = binary.BigEndian.AppendUint64(b, uint64(p.DueMS))
	return binary.BigEndian.AppendUint64(b, p.Seq)
}

// DecodePosition decodes a position that AppendPosition encoded, and returns the rest of b.
func DecodePosition(b []byte) (base.Position, []byte, error) {
	if len(b) < 16 {
		return base.Position{}, nil, fmt.Errorf(
			"the event position at the end of a key must be at least 16 bytes long, got %x", b)
	}
	return base.Position{
		DueMS: int64(binary.BigEndian.Uint64(b)),
		Seq:   binary.BigEndian.Uint64(b[8:]),
	}, b[16:], nil
}

// AppendRangeLocal appends to b the storage key of a per-range record. The key consists of the
// family byte and the range ID.
func AppendRangeLocal(b []byte, f Family, r base.RangeID) []byte {
	return binary.BigEndian.AppendUint64(append(b, byte(f)), uint64(r))
}

// RangeState returns the key of a range's state record.
func RangeState(r base.RangeID) []byte { return AppendRangeLocal(nil, FamilyRangeState, r) }

// DecodeRangeState decodes the range ID in the key of a state record.
func DecodeRangeState(k []byte) (base.RangeID, error) {
	if len(k) != 9 || Family(k[0]) != FamilyRangeState {
		return 0, fmt.Errorf("physical key %x is not the key of a range's state record", k)
	}
	return base.RangeID(binary.BigEndian.Uint64(k[1:])), nil
}
