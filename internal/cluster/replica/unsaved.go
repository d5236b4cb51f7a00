package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// unsaved counts the entries that came to a replica and that its log has not saved yet: proposals,
// and appends of the orderer. All replicas of a node take room for them from one share of its
// memory. So a slow disk makes writes busy and delays replication, but does not fill the memory.
type unsaved struct {
	share     *admission.Pool
	unbatched int   // bytes that no save contains yet
	saving    []int // bytes in each save under way, oldest first
}

// Arrive returns the item for a message from another replica. Its entries take their room in the
// share now, because they may wait long for a worker that waits for the disk. False says that there
// is none: the message counts as lost. The share is that of Options.Unsaved.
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

// arrival is a message whose entries have room in the share.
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

// take returns false if there is no room for n bytes.
func (u *unsaved) take(n int) bool {
	ok := u.share.Take(n)
	if ok {
		u.unbatched += n
	}
	return ok
}

// begin notes that a save begins, which contains all that came. Without a save, the machine did not
// want it.
func (u *unsaved) begin(save bool) {
	if save {
		u.saving = append(u.saving, u.unbatched)
	} else {
		u.share.Put(u.unbatched)
	}
	u.unbatched = 0
}

// end notes that the oldest save ended.
func (u *unsaved) end() {
	u.share.Put(u.saving[0])
	u.saving = slices.Delete(u.saving, 0, 1)
}

// drop returns all room, because the replica stops.
func (u *unsaved) drop() {
	u.begin(true)
	for len(u.saving) > 0 {
		u.end()
	}
}
