package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// unsaved accounts for the memory of entries that a replica has received but not yet written to its
// log: local proposals, and entries replicated by the leader. All replicas of a node draw on one
// memory pool. A slow disk therefore causes backpressure on writes and replication instead of
// exhausting memory.
type unsaved struct {
	share     *admission.Pool
	unbatched int   // bytes that are not part of a log write yet
	saving    []int // bytes in each in-flight log write, oldest first
}

// Arrive wraps a message from another replica as an Item. It reserves memory for the message's
// entries immediately, because the message may be queued for a long time if the worker is blocked
// on the disk. The memory comes from the given pool, which is Options.Unsaved. If the pool is
// exhausted, Arrive returns false, and the caller must drop the message.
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

// begin is called when a log write starts. It charges the memory of all newly received entries to
// that write. If save is false, the replication protocol has discarded the entries and nothing is
// written. In that case, begin releases their memory.
func (u *unsaved) begin(save bool) {
	if save {
		u.saving = append(u.saving, u.unbatched)
	} else {
		u.share.Put(u.unbatched)
	}
	u.unbatched = 0
}

// end releases the memory of the oldest log write, which has completed.
func (u *unsaved) end() {
	u.share.Put(u.saving[0])
	u.saving = slices.Delete(u.saving, 0, 1)
}

// drop releases all of the replica's memory when it stops.
func (u *unsaved) drop() {
	u.begin(true)
	for len(u.saving) > 0 {
		u.end()
	}
}
