package lincheck

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"
)

// Transaction is a transaction as its client observed it, with its reads in Reads and its writes in
// Changes.
type Transaction struct {
	Client   int
	Snapshot uint64   // the revision at which it read; 0 if it read nothing
	Reads    []Read   // the reads, with their results
	Changes  []Change // the writes; empty for a read-only transaction
	Revision uint64   // the commit revision; 0 for a read-only transaction
	// Unknown is set if the client does not know whether the transaction committed, in which case
	// it has no Revision. Its written values must be unique, because the checker concludes that it
	// committed if another transaction reads one of them.
	Unknown bool
	// Call and Return are the monotonic times before the first read and after the last response.
	Call, Return time.Duration
}

// Read is a transaction's read of one key or of a span of keys, with its result.
type Read struct {
	From, To string    // the span [From, To), or only the key From if To is empty
	Found    []Version // sorted by key
}

// Version is a value of a key, with the revision that wrote it.
type Version struct {
	Key, Value string
	Revision   uint64
}

// Change writes a key, or deletes it.
type Change struct {
	Key, Value string
	Delete     bool
	To         string // for a range deletion, the exclusive end of the span that starts at Key
}

// deletes reports whether the change deletes key, provided that the key exists.
func (c *Change) deletes(key string) bool {
	return c.Delete && (key == c.Key || key > c.Key && key < c.To)
}

// position returns the transaction's place in the serial order that revisions define. A read-only
// transaction comes directly after the write at its snapshot revision.
func (t *Transaction) position() uint64 {
	if t.Revision != 0 {
		return 2 * t.Revision
	}
	return 2*t.Snapshot + 1
}

func (t *Transaction) String() string {
	if t.Revision != 0 {
		return fmt.Sprintf("client %d's transaction at revision %d", t.Client, t.Revision)
	}
	return fmt.Sprintf("client %d's reads at revision %d", t.Client, t.Snapshot)
}

// CheckTransactions returns an error unless a history is strictly serializable in the order of its
// revisions. It replays the transactions in that order, starting from an empty store. Each read
// must match the replayed state exactly, and a transaction that began after another one had ended
// must come later in the order.
func CheckTransactions(history []Transaction) error {
	all, maybeDeletes, err := resolveUnknown(history)
	if err != nil {
		return err
	}
	if err := checkRealTimeOrder(all); err != nil {
		return err
	}
	slices.SortStableFunc(all, func(a, b Transaction) int { return cmp.Compare(a.position(), b.position()) })
	state := replay{keys: make(map[string]Version), maybeDeletes: maybeDeletes}
	for i := range all {
		t := &all[i]
		if i > 0 && t.Revision != 0 && t.Revision == all[i-1].Revision {
			return fmt.Errorf("%v has the same revision as a transaction of client %d", t, all[i-1].Client)
		}
		for _, f := range t.Reads {
			if err := state.checkRead(f); err != nil {
				return fmt.Errorf("%v: %w", t, err)
			}
		}
		state.apply(t)
	}
	return nil
}

// resolveUnknown assigns each transaction with an unknown outcome the revision at which other
// transactions read its values. If none of its values was read, the transaction is left out of the
// result. It may still have committed, so its deletes are returned in maybeDeletes.
func resolveUnknown(history []Transaction) (all []Transaction, maybeDeletes []Change, err error) {
	type write struct{ key, value string }
	by, at := make(map[write]int), make(map[int]uint64)
	for i := range history {
		if history[i].Unknown {
			for _, c := range history[i].Changes {
				by[write{c.Key, c.Value}] = i
			}
		}
	}
	for i := range history {
		for _, f := range history[i].Reads {
			for _, v := range f.Found {
				of, ok := by[write{v.Key, v.Value}]
				if ok && at[of] != 0 && at[of] != v.Revision {
					return nil, nil, fmt.Errorf("client %d's transaction took effect at revision %d and at %d",
						history[of].Client, at[of], v.Revision)
				}
				if ok {
					at[of] = v.Revision
				}
			}
		}
	}
	for i, t := range history {
		if t.Unknown {
			if t.Revision, t.Return = at[i], Forever; t.Revision == 0 {
				for _, c := range t.Changes {
					if c.Delete {
						maybeDeletes = append(maybeDeletes, c)
					}
				}
				continue
			}
		}
		all = append(all, t)
	}
	return all, maybeDeletes, nil
}

// checkRealTimeOrder returns an error if a transaction is ordered before one that had ended before
// it began.
func checkRealTimeOrder(all []Transaction) error {
	begun, ended := make([]*Transaction, len(all)), make([]*Transaction, len(all))
	for i := range all {
		begun[i], ended[i] = &all[i], &all[i]
	}
	slices.SortFunc(begun, func(a, b *Transaction) int { return cmp.Compare(a.Call, b.Call) })
	slices.SortFunc(ended, func(a, b *Transaction) int { return cmp.Compare(a.Return, b.Return) })
	var last *Transaction // the ended transaction that is latest in revision order
	for _, t := range begun {
		for ; ended[0].Return < t.Call; ended = ended[1:] {
			if last == nil || ended[0].position() > last.position() {
				last = ended[0]
			}
		}
		if last != nil && last.position() > t.position() {
			return fmt.Errorf("%v began after the end of %v, but is ordered before it", t, last)
		}
	}
	return nil
}

// replay is the state of the store at one point of the serial order.
type replay struct {
	keys         map[string]Version
	maybeDeletes []Change // deletes with an unknown outcome, which may have committed at any time
}

// checkRead returns an error if the result of a read differs from the replayed state.
func (r *replay) checkRead(f Read) error {
	var want []Version
	if f.To == "" {
		if v, ok := r.keys[f.From]; ok {
			want = []Version{v}
		}
	} else {
		for _, v := range r.keys {
			if v.Key >= f.From && v.Key < f.To {
				want = append(want, v)
			}
		}
		slices.SortFunc(want, func(a, b Version) int { return cmp.Compare(a.Key, b.Key) })
	}
	want = slices.DeleteFunc(want, func(v Version) bool {
		gone := slices.ContainsFunc(r.maybeDeletes, func(c Change) bool { return c.deletes(v.Key) }) &&
			!slices.ContainsFunc(f.Found, func(found Version) bool { return found.Key == v.Key })
		if gone {
			delete(r.keys, v.Key) // the delete must have committed, so later reads must not see the key
		}
		return gone
	})
	if !slices.Equal(f.Found, want) {
		return fmt.Errorf("from %q to %q it read %v, but the replayed state is %v", f.From, f.To, f.Found, want)
	}
	return nil
}

func (r *replay) apply(t *Transaction) {
	for _, c := range t.Changes {
		if c.Delete {
			maps.DeleteFunc(r.keys, func(key string, _ Version) bool { return c.deletes(key) })
			continue
		}
		r.keys[c.Key] = Version{Key: c.Key, Value: c.Value, Revision: t.Revision}
	}
}
