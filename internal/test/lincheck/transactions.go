package lincheck

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"
)

// Transaction is a transaction as its client saw it. Whatever one does with keys is in Finds and
// Changes.
type Transaction struct {
	Client   int
	Snapshot uint64   // the revision at which it read; 0 if it read nothing
	Finds    []Find   // what it read
	Changes  []Change // none: it only read
	Revision uint64   // that it wrote
	// Unknown says that the client does not know whether it was committed, so it has no Revision.
	// Its values must be unique: if another transaction finds one, it was.
	Unknown      bool
	Call, Return time.Duration // before it began to read, and after the last answer. Monotonic
}

// Find is what a transaction found in a span of keys.
type Find struct {
	From, To string    // without To, it is the key From alone
	Found    []Version // by key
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
	To         string // of a delete: it deletes all keys from Key to here
}

// deletes says whether the change deletes a key, if there is one.
func (c *Change) deletes(key string) bool {
	return c.Delete && (key == c.Key || key > c.Key && key < c.To)
}

// position returns where a transaction stands in the order of revisions. What only read stands
// behind the revision that it read.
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

// CheckTransactions says whether a history is strict serializable, with the order that the
// revisions give. It replays the transactions in that order: each must have found exactly what is
// there at its turn, and one that began after the end of another must come behind it. At first
// there are no keys.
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
			return fmt.Errorf("%v has the revision of client %d's", t, all[i-1].Client)
		}
		for _, f := range t.Finds {
			if err := state.checkRead(f); err != nil {
				return fmt.Errorf("%v: %w", t, err)
			}
		}
		state.apply(t)
	}
	return nil
}

// resolveUnknown gives transactions with an unknown outcome the revision at which others found their
// values. It leaves out those of which nobody found any, and returns the deletes of these.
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
		for _, f := range history[i].Finds {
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

// checkRealTimeOrder says whether each transaction comes behind those that had ended before it began.
func checkRealTimeOrder(all []Transaction) error {
	begun, ended := make([]*Transaction, len(all)), make([]*Transaction, len(all))
	for i := range all {
		begun[i], ended[i] = &all[i], &all[i]
	}
	slices.SortFunc(begun, func(a, b *Transaction) int { return cmp.Compare(a.Call, b.Call) })
	slices.SortFunc(ended, func(a, b *Transaction) int { return cmp.Compare(a.Return, b.Return) })
	var last *Transaction // in the order of revisions, of those that have ended
	for _, t := range begun {
		for ; ended[0].Return < t.Call; ended = ended[1:] {
			if last == nil || ended[0].position() > last.position() {
				last = ended[0]
			}
		}
		if last != nil && last.position() > t.position() {
			return fmt.Errorf("%v began after the end of %v", t, last)
		}
	}
	return nil
}

// replay is the state at a point of the order.
type replay struct {
	keys         map[string]Version
	maybeDeletes []Change // deletes that may have been done at any time
}

// checkRead says whether a transaction found what is there.
func (r *replay) checkRead(f Find) error {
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
			delete(r.keys, v.Key) // and it stays so until somebody writes it
		}
		return gone
	})
	if !slices.Equal(f.Found, want) {
		return fmt.Errorf("from %q to %q it found %v, and there is %v", f.From, f.To, f.Found, want)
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
