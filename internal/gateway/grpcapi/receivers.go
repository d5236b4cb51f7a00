package grpcapi

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// receiverGrace is how long a receiver outlasts the ack deadline after its last poll.
const receiverGrace = 5 * time.Second

// membership identifies a consumer group by its topic and name.
type membership struct{ topic, group string }

// receivers holds one subscription for each group that clients poll through this node.
type receivers struct {
	known knownGroups

	mu     sync.Mutex
	groups map[membership]*receiver
	ended  bool
}

// receiver is a subscription that polls share. After the last poll, it stays open for an ack
// deadline, because the group has members as long as clients may be working on its events.
type receiver struct {
	subscriber.Subscription

	// receivers.mu guards these fields.
	polls      int
	deadlineMS int64       // the longest ack deadline so far
	expire     *time.Timer // set while there are no polls
}

// acquire returns the group's receiver for one poll. If there is none, it stores `fresh`, which may
// be nil.
func (x *receivers) acquire(m membership, fresh subscriber.Subscription) *receiver {
	x.mu.Lock()
	defer x.mu.Unlock()
	r := x.groups[m]
	if r == nil && fresh != nil && !x.ended {
		if x.groups == nil {
			x.groups = make(map[membership]*receiver)
		}
		r = &receiver{Subscription: fresh, deadlineMS: fresh.Group().Policy.AckDeadlineMS}
		x.groups[m] = r
	}
	if r != nil {
		if r.polls++; r.expire != nil {
			r.expire.Stop()
		}
	}
	return r
}

// release ends a poll that has received the given deliveries.
func (x *receivers) release(m membership, r *receiver, batch []wire.Delivery) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if len(batch) > 0 {
		r.deadlineMS = max(r.deadlineMS, batch[len(batch)-1].DeadlineMS)
	}
	if r.polls--; r.polls == 0 && x.groups[m] == r {
		r.expire = time.AfterFunc(time.Duration(r.deadlineMS)*time.Millisecond+receiverGrace, func() {
			x.discard(m, r, false)
		})
	}
}

// discard ends a receiver that has failed or is idle.
func (x *receivers) discard(m membership, r *receiver, failed bool) {
	x.mu.Lock()
	ends := x.groups[m] == r && (failed || r.polls == 0)
	if ends {
		delete(x.groups, m)
	}
	x.mu.Unlock()
	if ends {
		r.Detach()
	}
}

// end ends all receivers, and admits no new ones.
func (x *receivers) end() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.ended = true
	for _, r := range x.groups {
		if r.expire != nil {
			r.expire.Stop()
		}
		r.Detach()
	}
	x.groups = nil
}
