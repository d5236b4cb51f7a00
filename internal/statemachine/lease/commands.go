package lease

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// OpKind is the kind of an Op. The values are stored on disk and must never be renumbered.
type OpKind uint8

// These are the kinds of Op, each with the fields that it uses.
const (
	// Grant creates a lease with TTL, whose owner is User.
	Grant OpKind = iota + 1
	// Renew restarts the time to live. The lease must be usable by User.
	Renew
	// Attach adds Keys to the lease's list, ahead of the puts that attach them. The lease must be
	// usable by User.
	Attach
	// Release removes those of Keys from the list whose entries were written at or before At. The
	// lease must have been granted at Granted. An ending lease is deleted once its list is empty.
	// Last marks the end of a pass over the list, which has kept Kept entries, and has examined
	// Examined of those that Lease.Added counts.
	Release
	// Revoke ends the lease that was granted at Granted.
	Revoke
	// Expire ends the lease if its last renewal still has the timestamp At.
	Expire
)

// Op is an operation on one lease.
type Op struct {
	Kind           OpKind
	Lease          []byte // logical key; see Key
	TTL            int64
	User           string
	Granted, At    base.Timestamp
	Keys           [][]byte // logical keys
	Last           bool
	Kept, Examined uint64
}

// Ends reports whether the operation may delete keys.
func (op *Op) Ends() bool { return op.Kind == Revoke || op.Kind == Expire }

// Status is the outcome of an Op. The values are sent on the wire; never renumber them.
type Status uint8

// These are the values of Status.
const (
	Done     Status = iota // for Revoke and Expire: the lease and its keys are deleted
	Missing                // the operation had no effect, because it found no matching lease
	Exists                 // Grant found another lease with the ID
	NotOwner               // the lease is not usable by the user
	Ending                 // the lease is marked as ending, but still has keys
)

// Result is the result of an Op.
type Result struct {
	Status Status
	TTL    int64 // the lease's time to live in seconds, if the status is Done
}

// Batch is a command that applies operations to the leases of one range.
type Batch struct{ Ops []Op }

// Observer is notified of the leases that commands change.
type Observer interface {
	// LeaseChanged receives the new record of a lease. The record is valid only during the call.
	LeaseChanged(*Lease)
	LeaseDeleted(key []byte)
}

// Range holds the parts of a range's state that commands on leases use. It implements mvcc.Leases.
type Range struct {
	mvcc.Commit
	View     storage.View
	Span     base.Span
	Locked   bool     // transactions hold locks in the range
	Observer Observer // may be nil

	attaching *Lease // the current record of the lease that the command's last put has used
}

// maxInlineKeys limits the entries that one command examines in order to delete keys itself.
const maxInlineKeys = 2048

// Apply executes the operations in order. An error of kind NotFound rejects the whole command.
func (b *Batch) Apply(r *Range) ([]Result, error) {
	if r.Closed {
		return nil, fault.New(fault.NotFound, "the keyspace is being deleted")
	}
	results, budget := make([]Result, len(b.Ops)), maxInlineKeys
	for i := range b.Ops {
		op := &b.Ops[i]
		l, err := Get(r.View, op.Lease)
		switch {
		case err != nil:
		case op.Kind == Grant:
			results[i], err = r.grant(op, l)
		case l == nil || !op.matches(l):
			results[i].Status = Missing
		case !l.UsableBy(op.User):
			results[i].Status = NotOwner
		case op.Kind == Renew:
			l.Renewed, results[i].TTL = r.At, l.TTL
			err = r.put(l)
		case op.Kind == Attach:
			err = r.addEntries(l, true, op.Keys...)
		case op.Kind == Release:
			results[i].Status, err = r.release(op, l)
		default:
			results[i].Status, err = r.end(l, &budget)
		}
		if err != nil {
			return nil, err
		}
	}
	return results, nil
}

// matches reports whether the operation applies to the lease as it is now.
func (op *Op) matches(l *Lease) bool {
	switch op.Kind {
	case Release, Revoke:
		return l.Granted == op.Granted
	case Expire:
		return !l.Ending && l.Renewed == op.At
	}
	return !l.Ending
}

func (r *Range) grant(op *Op, existing *Lease) (Result, error) {
	switch {
	case existing == nil:
		l := &Lease{Key: op.Lease, TTL: op.TTL, Owner: op.User, Request: r.Request, Granted: r.At, Renewed: r.At}
		return Result{TTL: l.TTL}, r.put(l)
	case existing.Request != r.Request || r.Request == base.RequestID{}:
		return Result{Status: Exists}, nil
	case existing.Ending:
		return Result{Status: Missing}, nil
	}
	existing.Renewed = r.At // the client counts the time to live from this retry's response
	return Result{TTL: existing.TTL}, r.put(existing)
}

func (r *Range) put(l *Lease) error {
	if l != r.attaching {
		r.attaching = nil
	}
	if r.Observer != nil {
		r.Observer.LeaseChanged(l)
	}
	return r.View.Set(recordKey(l.Key), l.Append(make([]byte, 0, 96)))
}

func (r *Range) delete(l *Lease) error {
	r.attaching = nil
	if r.Observer != nil {
		r.Observer.LeaseDeleted(l.Key)
	}
	return r.View.Delete(recordKey(l.Key))
}

func (r *Range) addEntries(l *Lease, early bool, keys ...[]byte) error {
	entry := (&Entry{At: r.At, Early: early}).Append(nil)
	for _, key := range keys {
		if err := r.View.Set(entryKey(l.Key, key), entry); err != nil {
			return err
		}
	}
	l.Added += uint64(len(keys))
	return r.put(l)
}

// CheckLease implements mvcc.Leases.
func (r *Range) CheckLease(put *mvcc.Op) error {
	l, err := r.attachable(put.Span.Start, put.Lease)
	if err == nil && !l.UsableBy(put.LeaseUser) {
		err = OtherOwner(put.Lease)
	}
	return err
}

// Attach implements mvcc.Leases.
func (r *Range) Attach(key []byte, id int64) error {
	l, err := r.attachable(key, id)
	if err != nil {
		return err
	}
	return r.addEntries(l, false, key)
}

// NotFound implements mvcc.Leases.
func (*Range) NotFound(id int64) error { return NotFound(id) }

func (r *Range) attachable(key []byte, id int64) (*Lease, error) {
	leaseKey := KeyBeside(key, id)
	if !r.Span.ContainsKey(leaseKey) {
		return nil, fault.New(fault.WrongRange, "lease %d is stored in another range than the key", id)
	}
	if r.attaching != nil && bytes.Equal(r.attaching.Key, leaseKey) {
		return r.attaching, nil
	}
	l, err := Get(r.View, leaseKey)
	if err == nil && (l == nil || l.Ending) {
		l, err = nil, NotFound(id)
	}
	r.attaching = l
	return l, err
}

func (r *Range) release(op *Op, l *Lease) (Status, error) {
	for _, key := range op.Keys {
		physical := entryKey(l.Key, key)
		value, ok, err := r.View.Get(physical)
		var e Entry
		if ok {
			e, err = decodeEntry(key, value)
		}
		if ok && err == nil && e.At <= op.At {
			err = r.View.Delete(physical)
		}
		if err != nil {
			return 0, err
		}
	}
	switch {
	case !op.Last:
		return Done, nil
	case !l.Ending:
		l.Kept, l.Added = op.Kept, l.Added-min(l.Added, op.Examined)
		return Done, r.put(l)
	}
	if _, more, err := Entries(r.View, l.Key, nil, 0); err != nil || more {
		return Ending, err
	}
	return Done, r.delete(l)
}

// end marks a lease as ending. If this range can delete all of the lease's keys itself, it does so,
// and deletes the lease too. The entries that it examines count against the budget.
func (r *Range) end(l *Lease, budget *int) (Status, error) {
	entries, more, err := Entries(r.View, l.Key, nil, *budget)
	if err != nil {
		return 0, err
	}
	*budget -= len(entries)
	deleted := false
	if !more {
		if deleted, err = r.deleteKeys(ID(l.Key), entries); err != nil {
			return 0, err
		}
	}
	if !deleted {
		l.Ending = true
		return Ending, r.put(l)
	}
	for _, e := range entries {
		if err := r.View.Delete(entryKey(l.Key, e.Key)); err != nil {
			return 0, err
		}
	}
	return Done, r.delete(l)
}

// deleteKeys deletes the listed keys that carry a lease. It changes nothing and returns false if a
// key is in another range, is locked, or may still be attached by a put in flight.
func (r *Range) deleteKeys(id int64, entries []Entry) (bool, error) {
	u, c := &mvcc.Update{}, r.Commit
	c.Touches, c.RequestAttempt = nil, base.RequestAttempt{}
	for _, e := range entries {
		span := base.PointSpan(e.Key)
		if e.Early || !r.Span.ContainsKey(e.Key) {
			return false, nil
		}
		found, err := mvcc.Range(r.View, span, mvcc.RangeOptions{KeysOnly: true}, nil)
		if err != nil {
			return false, err
		}
		if len(found.KVs) > 0 && found.KVs[0].Lease == id {
			u.Writes = append(u.Writes, mvcc.Write{Key: e.Key, Delete: true})
			if r.Locked {
				c.Touches = append(c.Touches, span)
			}
		}
	}
	_, err := mvcc.ApplyUpdate(r.View, u, c)
	if fault.KindOf(err) == fault.Locked {
		return false, nil
	}
	return err == nil, err
}
