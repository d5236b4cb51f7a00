package workload

import (
	"context"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/network/wait"
)

// HoldTime is how long a group member waits before it acks an event that the workload delays on
// purpose. The field Events.Held specifies how many events are delayed.
const HoldTime = 30 * time.Second

// receiver runs the members of one or more consumer groups, and counts the distinct events that
// each group receives.
type receiver struct {
	members []*member
	groups  int64
	want    int64 // expected number of events, summed over all groups

	mu              sync.Mutex // guards the fields below while members are receiving
	distinct        int64
	onFirstDelivery func(e *client.Event, waited time.Duration) // not called for redeliveries
	// nackPercent is the percentage of events that the members nack on every delivery.
	nackPercent int
}

// member is one subscriber in a consumer group.
type member struct {
	*client.Subscription
	received *[]uint64 // bitmap of received event numbers, shared by the whole group
	hold     int       // number of upcoming events whose acks are delayed by HoldTime
}

// expect sets the number of events that each group should receive.
func (r *receiver) expect(events int64) { r.want = events * r.groups }

// run receives events until all expected events have arrived or the given deadline passes. It then
// closes the subscriptions.
func (r *receiver) run(ctx context.Context, until time.Time) error {
	timed, cancel := context.WithDeadline(ctx, until)
	defer cancel()
	err := r.receive(timed)
	if timed.Err() != nil && ctx.Err() == nil {
		err = nil // a timeout is not an error: the caller counts the missing events
	}
	return r.leave(ctx, err)
}

// follow receives events while they are still being published. When publishing has finished, the
// caller sends the total number of events on the channel `published`. This method then waits up to
// gracePeriod for the remaining events.
func (r *receiver) follow(ctx context.Context, published <-chan int64) error {
	r.want = 1<<63 - 1
	first, cancel := context.WithCancel(ctx)
	total := make(chan int64, 1)
	go func() {
		total <- <-published
		cancel()
	}()
	err := r.receive(first)
	if ctx.Err() != nil || first.Err() == nil {
		cancel()
		return r.leave(ctx, err)
	}
	r.expect(<-total)
	return r.run(ctx, time.Now().Add(gracePeriod))
}

// receive runs all members concurrently until every expected event has arrived.
func (r *receiver) receive(ctx context.Context) error {
	ctx, done := context.WithCancel(ctx)
	defer done()
	work, ctx := errgroup.WithContext(ctx)
	for _, m := range r.members {
		work.Go(func() error {
			for !r.complete() {
				start := time.Now()
				batch, err := m.NextBatch(ctx, 1000)
				if err != nil {
					return err
				}
				r.count(m, batch, time.Since(start))
				held := batch[:min(m.hold, len(batch))]
				if len(held) > 0 {
					m.hold -= len(held)
					work.Go(func() error { return m.ackLater(ctx, held) })
				}
				if err := r.settle(m, batch[len(held):]); err != nil {
					return err
				}
			}
			done()
			return nil
		})
	}
	err := work.Wait()
	if r.complete() {
		return nil
	}
	return err
}

func (r *receiver) complete() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.distinct >= r.want
}

// ackLater acks events after HoldTime, or earlier if the workload ends.
func (m *member) ackLater(ctx context.Context, held []*client.Event) error {
	if err := m.Extend(2*HoldTime, held...); err != nil {
		return err
	}
	wait.Sleep(ctx, HoldTime)
	return m.Ack(held...)
}

func (r *receiver) count(m *member, batch []*client.Event, waited time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range batch {
		if r.markReceived(m.received, e) && r.onFirstDelivery != nil {
			r.onFirstDelivery(e, waited)
		}
	}
}

func (r *receiver) settle(m *member, batch []*client.Event) error {
	if r.nackPercent > 0 {
		var bad []*client.Event
		batch = slices.DeleteFunc(batch, func(e *client.Event) bool {
			nack := len(e.Payload) >= 8 && binary.BigEndian.Uint64(e.Payload)%100 < uint64(r.nackPercent)
			if nack {
				bad = append(bad, e)
			}
			return nack
		})
		if err := m.Nack(client.NackOptions{Error: "nacked by the benchmark"}, bad...); err != nil {
			return err
		}
	}
	return m.Ack(batch...)
}

// markReceived records an event in its group's bitmap, and reports whether this is the event's
// first delivery to that group.
func (r *receiver) markReceived(numbers *[]uint64, e *client.Event) bool {
	if len(e.Payload) < 8 {
		return false
	}
	n := binary.BigEndian.Uint64(e.Payload)
	if n>>40 != 0 {
		return false // not a valid event number, so another publisher sent it
	}
	for uint64(len(*numbers)) <= n/64 {
		*numbers = append(*numbers, 0)
	}
	if (*numbers)[n/64]&(1<<(n%64)) != 0 {
		return false
	}
	(*numbers)[n/64] |= 1 << (n % 64)
	r.distinct++
	return true
}

// leave closes the subscriptions and returns the first error.
func (r *receiver) leave(ctx context.Context, err error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), gracePeriod)
	defer cancel()
	for _, m := range r.members {
		if closeErr := m.Close(ctx); err == nil {
			err = closeErr
		}
	}
	return err
}
