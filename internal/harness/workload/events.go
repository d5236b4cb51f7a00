package workload

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"sync/atomic"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// gracePeriod is how long a workload waits for its last events after their due time.
const gracePeriod = 30 * time.Second

// publishesPerSecond is a conservative estimate of the publish rate. Events.Fire uses it to
// schedule the first event late enough that publishing finishes before any event is due.
const publishesPerSecond = 20_000

// Events is an event workload on a dedicated topic. The first 8 bytes of each payload hold the
// event's number, which receivers use to detect duplicates and missing events.
type Events struct {
	Topic          string
	Publishers     []*client.Client // the connections for publishing; the workload's clients share them round-robin
	Subscriber     *client.Client
	Payloads       Filler // payloads must be at least 8 bytes long
	IDs            bool   // give each event a 16-byte message ID
	TimeOrderedIDs bool   // like IDs, but each ID starts with the current time, as a UUIDv7 does
	Groups         int    // consumer groups, each receiving all events; 0 means 1
	Members        int    // members per group; 0 means 1
	NackPercent    int    // percentage of events that are nacked on every delivery
	// Held is how many events are acked late. In each group, the first member waits for HoldTime
	// before it acks these events.
	Held      int
	Keys      int          // number of ordering keys, assigned round-robin; 0 means none
	Ordered   bool         // put the groups in ordered mode
	Conflicts atomic.Int64 // counts the transactions that Events.Handle retries

	next atomic.Int64
}

// MessageID returns the ID of the nth event. The IDs are scrambled, because real IDs are rarely
// sequential.
func MessageID(n int64) string { return fmt.Sprintf("%016x", uint64(n)*0x9e3779b97f4a7c15) }

// AtOnce is a due-time function for Publish that makes every event due immediately.
func AtOnce(int64) time.Time { return time.Time{} }

// Publish returns a request generator, for use as Load.Request, that publishes numbered events. The
// callback `due` maps each event's number to its due time. The zero time makes the event due
// immediately.
func (e *Events) Publish(due func(n int64) time.Time) func(client int) Request {
	return func(i int) Request {
		c := e.Publishers[i%len(e.Publishers)]
		return func(ctx context.Context, _ *rand.Rand, n int) (int, error) {
			events := make([]client.NewEvent, n)
			for k := range events {
				number := e.next.Add(1) - 1
				payload := append([]byte(nil), e.Payloads.Value(number)...)
				binary.BigEndian.PutUint64(payload, uint64(number))
				events[k] = client.NewEvent{Payload: payload, Due: due(number)}
				if e.Keys > 0 {
					events[k].OrderingKey = fmt.Appendf(nil, "%08x", number%int64(e.Keys))
				}
				if e.TimeOrderedIDs {
					events[k].MessageID = fmt.Sprintf("%011x%s", time.Now().UnixMilli(), MessageID(number)[11:])
				} else if e.IDs {
					events[k].MessageID = MessageID(number)
				}
			}
			results, err := c.Events.Publish(ctx, e.Topic, events...)
			done := 0
			for _, r := range results {
				if r.Err == nil {
					done++
				}
			}
			return done, err
		}
	}
}

// subscribe opens a subscription for every member of every group.
func (e *Events) subscribe(ctx context.Context) (*receiver, error) {
	r := &receiver{groups: int64(max(e.Groups, 1)), nackPercent: e.NackPercent}
	for g := range r.groups {
		o := client.SubscribeOptions{Topic: e.Topic, Group: fmt.Sprintf("bench-%d", g+1), Prefetch: 10_000}
		if e.Ordered {
			o.Mode = almanacv1.GroupMode_GROUP_MODE_ORDERED
		}
		numbers, hold := new([]uint64), e.Held
		for range max(e.Members, 1) {
			s, err := e.Subscriber.Events.Subscribe(ctx, o)
			if err != nil {
				return nil, err
			}
			r.members = append(r.members, &member{s, numbers, hold})
			hold = 0
		}
	}
	return r, nil
}

// Consume receives and acks events that have already been published. The reported latency is the
// time that a group member waits for each batch.
func (e *Events) Consume(ctx context.Context, published int64, duration time.Duration) (Tally, error) {
	r, err := e.subscribe(ctx)
	if err != nil {
		return Tally{}, err
	}
	t := Tally{Latencies: newHistogram()}
	start := time.Now()
	r.expect(published)
	r.onFirstDelivery = func(_ *client.Event, waited time.Duration) { observe(t.Latencies, waited) }
	err = r.run(ctx, start.Add(duration+gracePeriod))
	t.Ops, t.Errors, t.Elapsed = r.distinct, r.want-r.distinct, time.Since(start)
	return t, err
}

// PublishAndConsume measures end-to-end throughput. It publishes events according to the given
// Load, and receives them concurrently. The result counts the events that the groups received.
// Latency is measured from an event's due time to its receipt.
func (e *Events) PublishAndConsume(ctx context.Context, l Load, w io.Writer) (Tally, error) {
	r, err := e.subscribe(ctx)
	if err != nil {
		return Tally{}, err
	}
	latencies := newHistogram()
	r.onFirstDelivery = func(e *client.Event, _ time.Duration) { observe(latencies, e.Lateness()) }
	received := make(chan error, 1)
	until := make(chan int64, 1)
	start := time.Now()
	go func() { received <- r.follow(ctx, until) }()
	l.Request = e.Publish(AtOnce)
	t, err := l.Run(ctx, w)
	until <- t.Ops
	if followErr := <-received; err == nil {
		err = followErr
	}
	t.Errors += r.want - r.distinct
	t.Ops, t.Elapsed, t.Latencies = r.distinct, time.Since(start), latencies
	return t, err
}

// Fired is the result of a workload in which scheduled events fall due while a subscriber is
// waiting. Latency is measured from an event's due time to its receipt.
type Fired struct {
	Tally
	Early   int64         // events received before their due time
	Missing int64         // events published but never received
	Soonest time.Duration // shortest time from due time to receipt; negative if an event came early
}

// Lateness collects statistics on how long after their due time events are received. It is not safe
// for concurrent use.
type Lateness struct{ f Fired }

// NewLateness returns an empty Lateness.
func NewLateness() *Lateness {
	return &Lateness{Fired{Tally: Tally{Latencies: newHistogram()}, Soonest: gracePeriod}}
}

// Observe records the lateness of one event: the time from its due time to its receipt. A negative
// duration means that the event arrived early.
func (l *Lateness) Observe(late time.Duration) {
	if late < 0 {
		l.f.Early++
	}
	l.f.Soonest = min(l.f.Soonest, late)
	l.f.Ops++
	observe(l.f.Latencies, late)
}

// Fired returns the lateness statistics collected so far. Their Missing field is always 0, because
// l does not know how many events were published.
func (l *Lateness) Fired() Fired { return l.f }

// Fire publishes l.Count events, and measures how late each event is received. The due times are
// spread evenly across the given duration.
func (e *Events) Fire(ctx context.Context, l Load, over time.Duration, w io.Writer) (Fired, error) {
	r, err := e.subscribe(ctx)
	if err != nil {
		return Fired{}, err
	}
	begin := time.Now()
	start := begin.Add(FireLead(l))
	lateness := NewLateness()
	r.expect(l.Count)
	r.onFirstDelivery = func(e *client.Event, _ time.Duration) { lateness.Observe(e.Lateness()) }
	received := make(chan error, 1)
	go func() { received <- r.run(ctx, start.Add(over+gracePeriod)) }()
	l.Request = e.Publish(FireTimes(start, l.Count, over))
	published, err := l.Run(ctx, w)
	if late := time.Since(start); late > 0 {
		fmt.Fprintf(w, "publishing took %s longer than planned; the remaining events were due immediately\n",
			late.Round(time.Millisecond))
	}
	if receiveErr := <-received; err == nil {
		err = receiveErr
	}
	if err != nil {
		return Fired{}, err
	}
	f := lateness.Fired()
	f.Errors, f.Rejected, f.Elapsed = published.Errors, published.Rejected, time.Since(begin)
	f.Missing = max(0, published.Ops*r.groups-r.distinct)
	return f, nil
}

// FireLead returns how far in the future to schedule the first event, so that all events are
// published before any of them is due.
func FireLead(l Load) time.Duration {
	rate := l.Rate
	if rate == 0 {
		rate = publishesPerSecond
	}
	return 2*time.Second + time.Duration(float64(l.Count)/rate*float64(time.Second))
}

// FireTimes returns a function that computes the due time of the nth event. The due times are
// spread evenly across the given duration, from the given start time.
func FireTimes(start time.Time, count int64, over time.Duration) func(n int64) time.Time {
	return func(n int64) time.Time {
		return start.Add(time.Duration(float64(over) * float64(n) / float64(count)))
	}
}

// ScatteredTimes returns a function that computes the due time of the nth event. The due times are
// spread across the given duration, from the given start time, in random order.
func ScatteredTimes(start time.Time, over time.Duration) func(n int64) time.Time {
	return func(n int64) time.Time {
		return start.Add(time.Duration(rand.NewPCG(uint64(n), 0).Uint64() % uint64(over)))
	}
}
