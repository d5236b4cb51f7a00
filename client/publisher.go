package client

import (
	"cmp"
	"context"
	"hash/fnv"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// PublisherOptions control the batching and buffering of a Publisher. Zero values select the
// defaults.
type PublisherOptions struct {
	Linger     time.Duration // how long an event waits for a batch to fill; default 5 ms
	BatchBytes int           // approximate maximum size of a request; default 512 KiB
	InFlight   int           // maximum number of concurrent requests; default 4
	Buffer     int           // maximum bytes queued or in flight before Publish blocks; default 16 MiB
}

// Publisher publishes events asynchronously, in batches. Events with the same ordering key are
// published in the order of the calls. For events without an ordering key, the message ID serves as
// that key.
//
// A Publisher is safe for concurrent use. It does not need to be closed, but events that have not
// been flushed are lost when the process exits.
type Publisher struct {
	events *Events
	topic  string
	o      PublisherOptions

	mu               sync.Mutex
	shards           []publisherShard // each has at most one request in flight
	unkeyedShard     int              // the shard for events without an ordering key or message ID
	held             int              // bytes that are queued or in flight
	pendingCallbacks int              // number of completed requests whose callbacks have not finished
	failed           error            // the first failure since the last Flush
	// released wakes waiting goroutines. Whenever p.held or p.pendingCallbacks decreases, the
	// channel is closed and replaced with a new one.
	released chan struct{}
}

// publisherShard is a queue of events that are published in order. The mutex of the Publisher
// protects it.
type publisherShard struct {
	queue   []queuedEvent
	bytes   int
	running bool // a goroutine is publishing this shard's events
	// callbacksDone is closed when all callbacks for the shard's most recent request have finished.
	// It is nil before the first request.
	callbacksDone chan struct{}
	full          chan struct{} // signalled when the queue holds a full batch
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
		events:   e,
		topic:    topic,
		o:        o,
		shards:   make([]publisherShard, max(o.InFlight, 1)),
		released: make(chan struct{}),
	}
	for i := range p.shards {
		p.shards[i].full = make(chan struct{}, 1)
	}
	return p
}

// Publish queues an event, and blocks while the buffer is full. It returns an error if ctx ends
// first, or if the event is invalid. The event's slices belong to the Publisher until the event's
// outcome is known.
//
// The optional callback done receives the outcome. The callback should return quickly, and may
// publish other events.
func (p *Publisher) Publish(ctx context.Context, event NewEvent, done func(Published)) error {
	if ctx.Value(flowKey{}) != nil { // Identifying the goroutine would cost more than queuing the event.
		if err := checkPublish(ctx, p.topic, event); err != nil {
			return err
		}
	}
	event.traceparent = wire.Traceparent(ctx)
	proto := event.proto()
	request := &almanacv1.PublishRequest{Topic: p.topic, Events: []*almanacv1.NewEvent{proto}}
	if e := checkEvents(request, []NewEvent{event}); e != nil {
		return e
	}
	if e := p.events.c.checkLimitLevel(ctx, event.Headers); e != nil { // It would fail its whole batch.
		return e
	}
	size := transport.EventBytes(proto)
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

// waitUntil blocks until the condition holds or ctx ends. On success, it returns with p.mu held.
func (p *Publisher) waitUntil(ctx context.Context, holds func() bool) error {
	for p.mu.Lock(); !holds(); p.mu.Lock() {
		less := p.released
		p.mu.Unlock()
		select {
		case <-less:
		case <-ctx.Done():
			return rpcerr.FromContext(ctx.Err())
		}
	}
	return nil
}

// shardFor picks the shard for an event by hashing its ordering key or message ID. Events that have
// neither fill one shard's batch, and then move to the next shard. The caller must hold p.mu.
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

// run publishes the events of a shard until its queue is empty.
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
		// the client's Options.Timeout limits this call
		results, err := p.events.Publish(context.Background(), p.topic, list...)
		size, outcomes := 0, make([]completion, len(batch))
		for i := range batch {
			size += batch[i].bytes
			outcomes[i] = completion{batch[i].done, results[i]}
		}
		before, callbacksDone := l.callbacksDone, make(chan struct{})
		l.callbacksDone = callbacksDone
		p.mu.Lock()
		p.failed = cmp.Or(p.failed, err)
		p.pendingCallbacks++
		p.release(size)
		p.mu.Unlock()
		// Run the callbacks on a separate goroutine, in request order. Running them in this loop
		// could deadlock. A callback that publishes an event may wait for buffer space, and only
		// this loop frees that space.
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

// outcome pairs the result of an event with its callback.
type completion struct {
	done   func(Published)
	result Published
}

// release frees size bytes of the buffer, and wakes all waiters. p.mu is held.
func (p *Publisher) release(size int) {
	p.held -= size
	close(p.released)
	p.released = make(chan struct{})
}

// maxBatchEvents is the maximum number of events in a request.
const maxBatchEvents = 5000

// take dequeues the events for the next request. If there are none, it marks the shard as not
// running.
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

// Flush waits until the outcome of every queued event is known, and returns the first failure since
// the last Flush. If ctx ends first, it fails with ReasonUnknownOutcome.
func (p *Publisher) Flush(ctx context.Context) error {
	if err := p.waitUntil(ctx, func() bool { return p.held == 0 && p.pendingCallbacks == 0 }); err != nil {
		return rpcerr.Wrap(err, &Error{
			Reason: ReasonUnknownOutcome, Message: err.Error() + " while events were still being published",
			Remedy: "call Flush again: the Publisher continues in the background",
		})
	}
	defer p.mu.Unlock()
	err := p.failed
	p.failed = nil
	return err
}
