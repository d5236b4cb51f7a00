package client

import (
	"cmp"
	"context"
	"hash/fnv"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// PublisherOptions bound what a Publisher holds. For zero values it uses its defaults.
type PublisherOptions struct {
	Linger     time.Duration // how long an event waits for others; default 5 ms
	BatchBytes int           // about the most bytes in a request; default 512 KiB
	InFlight   int           // most requests at the same time; default 4
	Buffer     int           // most bytes that wait or are in flight; then Publish waits; default 16 MiB
}

// Publisher publishes events in the background, many in one request. Events with the same ordering
// key, or the same message id without one, are published in the order of the calls. It is safe for
// concurrent use. It needs no Close, but events that are not flushed are lost when the process
// ends.
type Publisher struct {
	events *Events
	topic  string
	o      PublisherOptions

	mu               sync.Mutex
	shards           []publisherShard // each has one request in flight
	unkeyedShard     int              // the lane for events without a name
	held             int              // bytes that wait or are in flight
	pendingCallbacks int              // number of requests whose outcomes the callers do not know yet
	failed           error            // the first failure since the last Flush
	released         chan struct{}    // closed and replaced when held or untold falls
}

// publisherShard holds events that wait. The lock of the Publisher guards it.
type publisherShard struct {
	queue         []queuedEvent
	bytes         int
	running       bool          // run works for it
	callbacksDone chan struct{} // closed once the callers know the outcomes of its last request; nil: there was none
	full          chan struct{} // has a signal if there are enough events for a request
}

type queuedEvent struct {
	event NewEvent
	bytes int
	done  func(Published)
}

// Publisher returns a Publisher for a topic.
func (e *Events) Publisher(topic string, o PublisherOptions) *Publisher {
	o.Linger, o.BatchBytes = cmp.Or(o.Linger, 5*time.Millisecond), cmp.Or(o.BatchBytes, 512<<10)
	o.InFlight, o.Buffer = cmp.Or(o.InFlight, 4), cmp.Or(o.Buffer, 16<<20)
	p := &Publisher{
		events: e, topic: topic, o: o, shards: make([]publisherShard, max(o.InFlight, 1)), released: make(chan struct{}),
	}
	for i := range p.shards {
		p.shards[i].full = make(chan struct{}, 1)
	}
	return p
}

// Publish accepts an event, and waits while the buffer is full. It returns an error if ctx ends
// before, or if no server would take the event. When the event's outcome is known, it is passed to
// done, which may be nil and should return soon. It may publish other events. The event's slices
// belong to the Publisher until then.
func (p *Publisher) Publish(ctx context.Context, event NewEvent, done func(Published)) error {
	proto := event.proto()
	if e := checkEvents(&almanacv1.PublishRequest{Topic: p.topic, Events: []*almanacv1.NewEvent{proto}}); e != nil {
		return e
	}
	size := eventBytes(proto)
	if err := p.waitUntil(ctx, func() bool { return p.held == 0 || p.held+size <= p.o.Buffer }); err != nil {
		return err
	}
	defer p.mu.Unlock()
	l := p.shardFor(&event)
	l.queue, l.bytes, p.held = append(l.queue, queuedEvent{event, size, done}), l.bytes+size, p.held+size
	if !l.running {
		l.running = true
		go p.run(l)
	}
	if l.bytes >= p.o.BatchBytes {
		select {
		case l.full <- struct{}{}:
		default:
		}
	}
	return nil
}

// waitUntil waits until a condition holds, and returns with p.mu held, unless it fails.
func (p *Publisher) waitUntil(ctx context.Context, holds func() bool) error {
	for p.mu.Lock(); !holds(); p.mu.Lock() {
		less := p.released
		p.mu.Unlock()
		select {
		case <-less:
		case <-ctx.Done():
			return fromContext(ctx.Err())
		}
	}
	return nil
}

// shardFor returns the lane for an event. Events without a name fill one lane after another. p.mu is
// held.
func (p *Publisher) shardFor(e *NewEvent) *publisherShard {
	if name := cmp.Or(string(e.OrderingKey), e.MessageID); name != "" {
		h := fnv.New64a()
		_, _ = h.Write([]byte(name)) // it never fails
		return &p.shards[h.Sum64()%uint64(len(p.shards))]
	}
	if p.shards[p.unkeyedShard].bytes >= p.o.BatchBytes {
		p.unkeyedShard = (p.unkeyedShard + 1) % len(p.shards)
	}
	return &p.shards[p.unkeyedShard]
}

// run publishes the events of a lane until none wait.
func (p *Publisher) run(l *publisherShard) {
	linger := time.NewTimer(p.o.Linger)
	defer linger.Stop()
	select {
	case <-linger.C:
	case <-l.full:
	}
	for batch := p.take(l); len(batch) > 0; batch = p.take(l) {
		list := make([]NewEvent, len(batch))
		for i := range batch {
			list[i] = batch[i].event
		}
		results, err := p.events.Publish(context.Background(), p.topic, list...) // ends by the client's timeout
		size, outcomes := 0, make([]outcome, len(batch))
		for i := range batch {
			size += batch[i].bytes
			outcomes[i] = outcome{batch[i].done, results[i]}
		}
		before, callbacksDone := l.callbacksDone, make(chan struct{})
		l.callbacksDone = callbacksDone
		p.mu.Lock()
		p.failed = cmp.Or(p.failed, err)
		p.pendingCallbacks++
		p.release(size)
		p.mu.Unlock()
		// A caller that publishes again may have to wait for room, which the next requests make.
		go func() {
			if before != nil {
				<-before
			}
			for _, o := range outcomes {
				if o.done != nil {
					o.done(o.result)
				}
			}
			close(callbacksDone)
			p.mu.Lock()
			defer p.mu.Unlock()
			p.pendingCallbacks--
			p.release(0)
		}()
	}
}

// outcome is what a caller is to hear of an event.
type outcome struct {
	done   func(Published)
	result Published
}

// release gives room back, and wakes those that wait. p.mu is held.
func (p *Publisher) release(size int) {
	p.held -= size
	close(p.released)
	p.released = make(chan struct{})
}

// maxBatchEvents is the most events in a request.
const maxBatchEvents = 5000

// take removes the events for the next request. If there are none, the lane's run ends.
func (p *Publisher) take(l *publisherShard) (batch []queuedEvent) {
	p.mu.Lock()
	defer p.mu.Unlock()
	size, n := 0, 0
	for ; n < min(len(l.queue), maxBatchEvents); n++ {
		if size += l.queue[n].bytes; n > 0 && size > p.o.BatchBytes {
			size -= l.queue[n].bytes
			break
		}
	}
	batch, l.queue = l.queue[:n:n], l.queue[n:]
	l.bytes -= size
	l.running = n > 0
	return batch
}

// Flush waits until the outcome of each event so far is known, and returns the first failure since
// the last Flush. If ctx ends first, it fails with ReasonUnknownOutcome.
func (p *Publisher) Flush(ctx context.Context) error {
	if err := p.waitUntil(ctx, func() bool { return p.held == 0 && p.pendingCallbacks == 0 }); err != nil {
		return &Error{
			Reason: ReasonUnknownOutcome, Message: err.Error() + " while events were still being published",
			Remedy: "call Flush again: the Publisher continues in the background", cause: err,
		}
	}
	defer p.mu.Unlock()
	err := p.failed
	p.failed = nil
	return err
}
