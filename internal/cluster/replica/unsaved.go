package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// unsaved tracks the memory of entries that a replica has received but not yet written to its log.
// These are local proposals and entries from the leader. All replicas on a node share one memory
// pool. A slow disk therefore slows down writes and replication instead of exhausting memory.
type unsaved struct {
	share     *admission.Pool
	unbatched int   // bytes that are not part of a log write yet
	saving    []int // bytes in each in-flight log write, oldest first
}

// Arrive wraps a message from another replica as an Item. It reserves memory for the message's
// entries right away, because a slow disk can keep the message queued for a long time. The caller
// must pass the memory pool Options.Unsaved as `share`. If the pool is exhausted, Arrive returns
// false, and the caller must drop the message.
func Arrive(m *replication.Message, share *admission.Pool) (Item, bool) {
	if len(m.Entries) == 0 {
		return (*Message)(m), true
	}
	size := 0
	for i := range m.Entries {
		size += m.Entries[i].Size()
	}
	return &arrival{(*Message)(m), share, size}, share.Take(size)
}

// arrival is a replication message together with the memory reserved for its entries.
type arrival struct {
	*Message
	share *admission.Pool
	size  int
}

// Reject implements Item.
func (a *arrival) Reject(error) { a.share.Put(a.size) }

func (a *arrival) deliver(r *Replica, now clock.Mono) {
	r.unsaved.unbatched += a.size
	a.Message.deliver(r, now)
}

// take reserves n bytes. It returns false if the pool is exhausted.
func (u *unsaved) take(n int) bool {
	ok := u.share.Take(n)
	if ok {
		u.unbatched += n
	}
	return ok
}

// begin is called when a log write starts. It assigns the memory of all newly received entries to
// that write, which releases the memory when it completes. If the argument `save` is false, the
// replication protocol has discarded the entries, so begin releases their memory immediately.
func (u *unsaved) begin(save bool) {
	if save {
		u.saving = append(u.saving, u.unbatched)
	} else {
		u.share.Put(u.unbatched)
	}
	u.unbatched = 0
}

// end is called when the oldest in-flight log write completes. It releases the memory of that
// write's entries.
func (u *unsaved) end() {
	u.share.Put(u.saving[0])
	u.saving = slices.Delete(u.saving, 0, 1)
}

// drop releases all memory that the replica has reserved for entries. It is called when the replica
// stops.
func (u *unsaved) drop() {
	u.begin(true)
	for len(u.saving) > 0 {
		u.end()
	}
}
