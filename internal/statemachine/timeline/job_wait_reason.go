package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// WaitReason says why an unfinished job is not running. It is 0 if that is unknown. The values
// equal those of the API.
type WaitReason uint8

// These are the reasons, in the order of their precedence. The API's enum describes them.
const (
	WaitDueTime WaitReason = iota + 1
	WaitBackoff
	WaitSnooze
	WaitPause
	WaitDeadKey
	WaitNoWorker
	WaitKey
	WaitSameID
	WaitRateLimit
	WaitConcurrencyLimit
	WaitCapacity
	WaitBusyWorkers
)

// WaitReason returns the reason that follows from a job's status alone, or 0.
func (s JobStatus) WaitReason() WaitReason {
	switch s {
	case StatusPending:
		return WaitDueTime
	case StatusBackoff:
		return WaitBackoff
	case StatusSnoozed:
		return WaitSnooze
	}
	return 0
}

// UnfinishedEvent returns the event at pos, or nil if the group has finished with it.
func UnfinishedEvent(r storage.Reader, id base.PartitionID, g *Group, pos base.Position) (*Event, error) {
	return newPartition(id).unfinishedEventAt(r, g, pos)
}

// LastGroup returns the highest ID of a partition's groups, or 0.
func LastGroup(r storage.Reader, id base.PartitionID) (last base.GroupID, err error) {
	err = newPartition(id).groups(r, func(g Group) error {
		last = g.Group
		return nil
	})
	return last, err
}

// These limit the search for the earlier jobs of a key, because the replica's worker does nothing
// else in the meantime.
const (
	maxKeySearchEvents = 2000
	maxKeySearchBytes  = 4 << 20
)

// FollowsJobOfKey reports whether a group has yet to finish an earlier event with the ordering key
// of e. It can miss such an event if that is far ahead of the group's cursor.
func FollowsJobOfKey(r storage.Reader, id base.PartitionID, g *Group, e *Event) (bool, error) {
	key := KeyHash(e.OrderingKey)
	listed, err := followsRetryOfKey(r, id, g, key, e.Position)
	if err != nil || listed {
		return listed, err
	}
	var earlier []base.Position
	_, err = ScanDue(r, id, g.Cursor, e.Position.DueMS, maxKeySearchEvents, maxKeySearchBytes, func(o Event) bool {
		if o.Position.Compare(e.Position) >= 0 {
			return false
		}
		if KeyHash(o.OrderingKey) == key {
			earlier = append(earlier, o.Position)
		}
		return true
	})
	if err != nil {
		return false, err
	}
	first, err := FirstUnfinished(r, id, g, earlier)
	return first != base.Position{}, err
}

func followsRetryOfKey(
	r storage.Reader, id base.PartitionID, g *Group, key uint64, pos base.Position,
) (found bool, err error) {
	if g.Indexed {
		err = ScanRetriesOfKey(r, id, g.Group, key, base.Position{}, func(first RetryTurn) bool {
			found = first.Position.Compare(pos) < 0
			return false
		})
		return found, err
	}
	err = ScanRetries(r, id, g.Group, func(e Retry) bool {
		precedes := e.Position.Compare(pos) < 0
		found = precedes && e.KeyHash == key
		return precedes && !found
	})
	return found, err
}
