package lincheck

import (
	"cmp"
	"fmt"
	"slices"
)

// KeyChange is a put or a delete of a key.
type KeyChange struct {
	Revision int64
	Key      string
	Value    string
	Deleted  bool
	// PrevRevision and PrevValue describe the version that the change replaced. PrevRevision is 0
	// if there was none, or if the watch did not request it.
	PrevRevision int64
	PrevValue    string
}

// WatchResponse is one message that a watch has received.
type WatchResponse struct {
	Changes []KeyChange
	// UpTo is the revision up to which the server claims to have sent all changes.
	UpTo    int64
	Partial bool // the last revision continues in the next response
}

// Watch is the history of one watch of the keys [Start, End).
type Watch struct {
	Start, End string
	From       int64 // the first revision
	WithPrev   bool
	Responses  []WatchResponse
}

// KeyHistory holds all changes of a keyspace, ordered by revision and key.
type KeyHistory []KeyChange

// NewKeyHistory orders the writes of a keyspace, and derives their previous versions. It omits
// deletes of keys that did not exist.
func NewKeyHistory(writes []KeyChange) (h KeyHistory) {
	writes = slices.SortedFunc(slices.Values(writes), func(a, b KeyChange) int {
		return cmp.Or(cmp.Compare(a.Revision, b.Revision), cmp.Compare(a.Key, b.Key))
	})
	current := make(map[string]KeyChange)
	for _, c := range writes {
		prev, exists := current[c.Key]
		c.PrevRevision, c.PrevValue = prev.Revision, prev.Value
		if current[c.Key] = c; c.Deleted {
			delete(current, c.Key)
		}
		if exists || !c.Deleted {
			h = append(h, c)
		}
	}
	return h
}

// CheckWatch verifies that a watch has received each change once, in order, in whole revisions and
// with the right previous version, and that no response has claimed more progress than it had made.
func (h KeyHistory) CheckWatch(w *Watch) error {
	var want []KeyChange
	for _, c := range h {
		if c.Revision >= w.From && c.Key >= w.Start && c.Key < w.End {
			if !w.WithPrev {
				c.PrevRevision, c.PrevValue = 0, ""
			}
			want = append(want, c)
		}
	}
	upTo, last := int64(0), int64(0)
	for i, r := range w.Responses {
		for _, c := range r.Changes {
			if len(want) == 0 || c != want[0] {
				return fmt.Errorf("response %d has the change %+v, but the next changes are %+v",
					i, c, want[:min(len(want), 1)])
			}
			want, last = want[1:], c.Revision
		}
		switch {
		case len(want) > 0 && want[0].Revision <= r.UpTo:
			return fmt.Errorf("response %d reports progress up to %d, but the watch lacks %+v", i, r.UpTo, want[0])
		case len(want) > 0 && want[0].Revision == last && !r.Partial:
			return fmt.Errorf("response %d ends within a revision, before %+v", i, want[0])
		case r.UpTo < upTo || r.UpTo < last && !r.Partial:
			return fmt.Errorf("response %d reports progress up to %d, which is behind %d", i, r.UpTo, max(upTo, last))
		}
		upTo = r.UpTo
	}
	return nil
}
