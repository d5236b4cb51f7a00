// Package lease implements key leases, as in etcd: a client attaches keys to a lease, and the keys
// are deleted when the lease is revoked or expires. The package has the stored records and the
// commands that change them. It is deterministic, so the leader decides when a lease has expired.
// DESIGN.md explains how keys in other ranges are attached and deleted.
package lease

import (
	"bytes"
	"cmp"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// MinTTL and MaxTTL are the limits of a lease's time to live, in seconds.
const (
	MinTTL = 2
	MaxTTL = 9_000_000_000
)

// Key returns the logical key of a lease, which determines the range that stores it.
func Key(ks base.KeyspaceID, id int64) []byte {
	return binary.BigEndian.AppendUint64(keys.User(ks, nil), uint64(id))
}

// KeyBeside returns the logical key of a lease in the keyspace of another logical key.
func KeyBeside(logical []byte, id int64) []byte {
	return binary.BigEndian.AppendUint64(keyspacePrefix(logical), uint64(id))
}

// keyspacePrefix returns the part of a logical key that names its keyspace. Appending to the result
// copies it.
func keyspacePrefix(logical []byte) []byte {
	n := len(logical) - len(keys.UserKey(logical))
	return logical[:n:n]
}

// ValidKey reports whether a logical key can be that of a lease.
func ValidKey(logical []byte) bool {
	_, id, err := keys.DecodeUser(logical)
	return err == nil && len(id) == 8
}

// ID returns the ID of the lease with the given logical key.
func ID(key []byte) int64 { return int64(binary.BigEndian.Uint64(key[len(key)-8:])) }

const notFoundRemedy = "grant a new lease; a lease belongs to the keyspace in which it was granted"

// NotFound returns the error for a lease that does not exist or has begun to end.
func NotFound(id int64) error {
	return fault.New(fault.NotFound, "lease %d does not exist", id).WithRemedy(notFoundRemedy)
}

// IsNotFound reports whether an error came from NotFound, on this node or another.
func IsNotFound(err error) bool {
	return fault.KindOf(err) == fault.NotFound && fault.As(err).Remedy == notFoundRemedy
}

// OtherOwner returns the error for a lease that the caller may not use.
func OtherOwner(id int64) error {
	return fault.New(fault.PermissionDenied, "permission denied: lease %d was granted to another user", id).
		WithRemedy("use a lease of your own, or ask for the grant `write` on the whole keyspace")
}

// Lease is the record of a key lease.
type Lease struct {
	Key     []byte // logical key; see Key
	TTL     int64  // in seconds
	Owner   string // the user who granted the lease; empty if access control was disabled
	Request base.RequestID
	// Granted is the timestamp of the grant, which distinguishes leases that reuse an ID. Renewed
	// is that of the last renewal, or of the grant.
	Granted, Renewed base.Timestamp
	// Ending is set once the lease has been revoked or has expired, until its keys are deleted.
	Ending bool
	// Kept is the number of entries that the last pruning left, and Added is the number of entries
	// that have been written since.
	Kept, Added uint64
}

// UsableBy reports whether a user may use the lease. The empty name stands for a caller who may use
// all leases. A lease from before access control was enabled has no owner, so that its holder can
// still renew it.
func (l *Lease) UsableBy(user string) bool { return user == "" || l.Owner == "" || user == l.Owner }

// minPruned is the number of new entries below which pruning is not worth its commands.
const minPruned = 256

// NeedsRelease reports whether entries must be released: because the lease is ending, or because
// its list of keys has doubled, and may consist mostly of keys that were overwritten since.
func (l *Lease) NeedsRelease() bool { return l.Ending || l.Added >= max(l.Kept, minPruned) }

// Append appends the encoding of the lease without its key, which is stored on disk.
func (l *Lease) Append(b []byte) []byte {
	b = codec.AppendNumbers(codec.AppendBool(b, l.Ending), uint64(l.TTL), uint64(l.Granted),
		uint64(l.Renewed), l.Kept, l.Added)
	return codec.AppendBytes(codec.AppendRequest(b, l.Request), l.Owner)
}

// Read decodes the result of Append.
func (l *Lease) Read(r *codec.Reader) {
	l.Ending, l.TTL = r.Bool(), int64(r.Uvarint())
	l.Granted, l.Renewed = base.Timestamp(r.Uvarint()), base.Timestamp(r.Uvarint())
	l.Kept, l.Added = r.Uvarint(), r.Uvarint()
	l.Request, l.Owner = r.Request(), r.Text()
}

func decodeLease(key, value []byte) (*Lease, error) {
	l, r := &Lease{Key: key}, codec.NewReader(value)
	if l.Read(&r); !r.Failed() && (l.TTL < MinTTL || l.TTL > MaxTTL || l.Renewed > base.MaxTimestamp) {
		r.Fail("the time to live %d or the timestamp %d is out of range", l.TTL, uint64(l.Renewed))
	}
	return l, r.End("the record of a key lease")
}

// Entry is an element of a lease's list of keys. The list contains every key that carries the
// lease, and may contain others.
type Entry struct {
	Key []byte         // logical key
	At  base.Timestamp // when the entry was last written
	// Early is set if the entry was written ahead of its put, which may therefore still commit.
	Early bool
}

// Append appends the encoding of the entry without its key, which is stored on disk.
func (e *Entry) Append(b []byte) []byte {
	return codec.AppendNumbers(codec.AppendBool(b, e.Early), uint64(e.At))
}

// Read decodes the result of Append.
func (e *Entry) Read(r *codec.Reader) { e.Early, e.At = r.Bool(), base.Timestamp(r.Uvarint()) }

func decodeEntry(key, value []byte) (Entry, error) {
	e, r := Entry{Key: key}, codec.NewReader(value)
	e.Read(&r)
	return e, r.End("an entry of a key lease")
}

// In keys.FamilyLease, the record of a lease has no key suffix. The suffix of an entry is entryTag,
// followed by the attached key without its keyspace prefix.
const entryTag = 1

func recordKey(lease []byte) []byte {
	return keys.AppendPrefix(make([]byte, 0, 96), keys.FamilyLease, lease) // leaves room for most suffixes
}

func entryKey(lease, key []byte) []byte {
	return append(append(recordKey(lease), entryTag), keys.UserKey(key)...)
}

// CheckRecord validates a record of keys.FamilyLease from a backup.
func CheckRecord(logical, suffix, value []byte) (err error) {
	switch {
	case !ValidKey(logical) || len(suffix) > 0 && (suffix[0] != entryTag || len(suffix) == 1):
		err = fault.New(fault.Corrupt, "a record of a key lease has the invalid key %x, %x", logical, suffix)
	case len(suffix) == 0:
		_, err = decodeLease(logical, value)
	default:
		_, err = decodeEntry(nil, value)
	}
	return err
}

// Get returns the lease with the given logical key, or nil if there is none.
func Get(r storage.Reader, key []byte) (*Lease, error) {
	value, ok, err := r.Get(recordKey(key))
	if err != nil || !ok {
		return nil, err
	}
	return decodeLease(key, value)
}

// Visit calls f for each lease in a span, in key order, until f returns false.
func Visit(r storage.Reader, span base.Span, f func(*Lease) bool) (err error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyLease, span))
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, it.Close()) }()
	for ok := it.First(); ok; {
		_, key, suffix, err := keys.Decode(it.Key())
		if err != nil || !ValidKey(key) {
			return fault.New(fault.Corrupt, "a record of a key lease has the invalid key %x", it.Key())
		}
		key = bytes.Clone(key)
		if len(suffix) > 0 { // skip the lease's entries
			ok = it.SeekGE(append(recordKey(key), entryTag+1))
			continue
		}
		value, err := it.Value()
		if err != nil {
			return err
		}
		l, err := decodeLease(key, value)
		if err != nil || !f(l) {
			return err
		}
		ok = it.Next()
	}
	return it.Error()
}

// MaxEntryBytes is the size of keys at which Entries ends a page. The transaction that deletes a
// page names each key several times, and must fit into the memory of a small node.
const MaxEntryBytes = 512 << 10

// Entries returns up to `limit` entries of a lease in key order, starting at the logical key
// `from`, which may be empty. It also reports whether more entries follow.
func Entries(r storage.Reader, lease, from []byte, limit int) (list []Entry, more bool, err error) {
	upper := append(recordKey(lease), entryTag+1)
	it, err := r.NewIter(entryKey(lease, from), upper)
	if err != nil {
		return nil, false, err
	}
	defer func() { err = cmp.Or(err, it.Close()) }()
	size := 0
	for ok := it.First(); ok; ok = it.Next() {
		if len(list) == limit || size >= MaxEntryBytes {
			return list, true, nil
		}
		value, err := it.Value()
		if err != nil {
			return nil, false, err
		}
		e, err := decodeEntry(append(keyspacePrefix(lease), it.Key()[len(upper):]...), value)
		if err != nil {
			return nil, false, err
		}
		list, size = append(list, e), size+len(e.Key)
	}
	return list, false, it.Error()
}
