package grpcapi

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/route/subscription"
)

// receiverGrace is how long a receiver outlasts the ack deadline after its last poll.
const receiverGrace = 5 * time.Second

// membership identifies a consumer group by its topic and name.
type membership struct{ topic, group string }

// receivers holds one subscription for each group that clients poll through this node.
type receivers struct {
	known knownGroups
	joins sync.WaitGroup

	mu     sync.Mutex
	groups map[membership]*receiver
	ended  bool
}

// receiver is a subscription that polls share. After the last poll, it stays open for an ack
// deadline and while the last job runs, because its clients remain members as long as they work.
type receiver struct {
	created time.Time
	joined  chan struct{} // closed once either `sub` or `err` is set
	sub     subscriber.Subscription
	err     error

	// receivers.mu guards these fields.
	polls      int         // also counts the goroutine that joins the group
	deadlineMS int64       // the longest ack deadline so far
	lastJob    *polledJob  // from the last poll that had deliveries of any group; may be nil
	expire     *time.Timer // set while there are no polls
}

// acquire returns the group's receiver for one poll, or nil if the node is stopping. A fresh
// receiver calls `subscribe` in the background, so that the poll's other groups need not wait.
func (x *receivers) acquire(m membership, subscribe func() (subscriber.Subscription, error)) (r *receiver, fresh bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.ended {
		return nil, false
	}
	r = x.groups[m]
	fresh = r == nil
	if fresh {
		r = x.create(m, subscribe)
	}
	r.polls++
	if r.expire != nil {
		r.expire.Stop()
	}
	return r, fresh
}

// create adds a receiver. The caller must hold mu.
func (x *receivers) create(m membership, subscribe func() (subscriber.Subscription, error)) *receiver {
	r := &receiver{created: time.Now(), joined: make(chan struct{}), polls: 1}
	if x.groups == nil {
		x.groups = make(map[membership]*receiver)
	}
	x.groups[m] = r
	x.joins.Go(func() {
		defer close(r.joined)
		sub, err := subscribe()
		if err != nil {
			r.err = err
			x.discard(m, r, true)
			return
		}
		r.sub = sub
		x.known.put(m, groupIDs{sub.Topic().ID, sub.Group().ID})
		x.release(m, r, sub.Group().Policy.AckDeadlineMS, pollEnd{})
	})
	return r
}

// await waits until the receiver has joined its group. If the poll has other groups, it does not
// wait for a join that has already taken long.
func (r *receiver) await(ctx context.Context, m membership, hasOthers bool) error {
	select {
	case <-r.joined:
		return r.err
	default:
	}
	var overdue <-chan time.Time
	if hasOthers {
		overdue = time.After(time.Until(r.created.Add(membertime.LeaderSilence)))
	}
	select {
	case <-r.joined:
		return r.err
	case <-ctx.Done():
		return subscription.PollError(ctx)
	case <-overdue:
		return fault.New(fault.Unavailable, "the node is still joining group %q of topic %q", m.group, m.topic).
			WithRemedy("poll again, and run `almanac cluster status` if the error persists")
	}
}

// release ends a poll whose deliveries have the given ack deadline, which is 0 if it has none.
func (x *receivers) release(m membership, r *receiver, deadlineMS int64, end pollEnd) {
	x.mu.Lock()
	defer x.mu.Unlock()
	r.deadlineMS = max(r.deadlineMS, deadlineMS)
	r.lastJob = cmp.Or(end.job, r.lastJob)
	r.polls--
	if r.polls > 0 || x.groups[m] != r {
		return
	}
	delay := receiverGrace
	if !end.clientLeft {
		delay += time.Duration(r.deadlineMS) * time.Millisecond
	}
	r.expire = time.AfterFunc(delay, func() { x.expire(m, r) })
}

// expire ends a receiver that has had no polls, unless their last job is still running.
func (x *receivers) expire(m membership, r *receiver) {
	x.mu.Lock()
	job := r.lastJob
	timer := r.expire
	x.mu.Unlock()
	busy := job != nil && job.isRunning()

	x.mu.Lock()
	idle := r.polls == 0 && r.expire == timer && x.groups[m] == r
	if idle && busy {
		timer.Reset(2 * receiverGrace)
	}
	x.mu.Unlock()
	if idle && !busy {
		x.discard(m, r, false)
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
	if ends && r.sub != nil {
		r.sub.Detach()
	}
}

// end ends all receivers, and admits no new ones. The caller must have cancelled the joins.
func (x *receivers) end() {
	x.mu.Lock()
	x.ended = true
	x.mu.Unlock()
	x.joins.Wait()
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, r := range x.groups {
		if r.expire != nil {
			r.expire.Stop()
		}
		r.sub.Detach()
	}
	x.groups = nil
}
