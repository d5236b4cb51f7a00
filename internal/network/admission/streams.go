package admission

import (
	"context"
	"fmt"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// streamBytes is the approximate memory cost of an idle client stream. It includes the stream's
// goroutines and its flow control window.
const streamBytes = 32 << 10

// StreamKind determines how much of the memory budget for streams a method may use.
type StreamKind uint8

const (
	// OrdinaryStream is the kind of most streams. A connection may use a quarter of the budget for
	// each kind.
	OrdinaryStream StreamKind = iota
	// WatchStream is the kind of streams that are numerous and mostly idle. Together they may use
	// only three quarters of the budget. Their handlers account for the memory of a message until
	// SendMsg returns, so that method waits until a large message has been written.
	WatchStream
	// RenewalStream is the kind of streams without which leases expire. Each connection gets one
	// even if the budget is exhausted.
	RenewalStream
	// SubscriptionStream is the kind of streams of which one worker can need thousands. Together
	// they may use only seven eighths of the budget, so that other clients can still make calls.
	SubscriptionStream
	// PacedStream is the kind of streams whose clients read at the pace of their own work, and do
	// not resume after a disconnect. Flow control hides slow reading from the node for minutes, so
	// Waits disconnects such a client only while memory is scarce.
	PacedStream
	// PollStream is the kind of streams that end within a minute. They use none of the budget,
	// because they are admitted as unary calls are. SendMsg waits as for a WatchStream.
	PollStream
)

// maxWatchStreams leaves half of a connection's concurrent calls to other methods.
const maxWatchStreams = 512

// Stream adds admission control to the handler of a streaming method, for a transport other than
// gRPC whose SendMsg returns only after it has written the message.
func (r *Registrar) Stream(method string, handle grpc.StreamHandler) grpc.StreamHandler {
	return r.stream(handle, r.kind(method), false)
}

func (r *Registrar) stream(handle grpc.StreamHandler, kind StreamKind, queues bool) grpc.StreamHandler {
	status := r.Status
	if r.StreamStatus != nil {
		status = r.StreamStatus
	}
	return func(impl any, s grpc.ServerStream) error {
		leave, err := r.MemoryLimiter.enterStream(s.Context(), kind)
		if err != nil {
			return status(s.Context(), err)
		}
		defer leave()
		if r.Waits != nil {
			s = &watchedStream{
				ServerStream: s, waits: r.Waits, kind: kind, queues: queues, sends: wait{paced: kind == PacedStream},
			}
		}
		return handle(impl, s)
	}
}

// openStreams counts the open streams of a node.
type openStreams struct {
	mu     sync.Mutex
	byKind [PacedStream + 1]int
	byConn map[connStreams]int
}

type connStreams struct {
	remote any // the connection's remote address
	kind   StreamKind
}

// EnterStream admits a unary call as a stream, because it is about to wait for an unlimited time.
// The caller must call the returned function after the wait.
func (c *Call) EnterStream(ctx context.Context, kind StreamKind) (leave func(), err error) {
	if c.in == nil {
		return func() {}, nil
	}
	return c.in.enterStream(ctx, kind)
}

// enterStream admits a stream, or returns a Busy error. On success, the caller must call the
// returned function when the stream ends.
func (in *MemoryLimiter) enterStream(ctx context.Context, kind StreamKind) (leave func(), err error) {
	if in.Streams == nil || kind == PollStream {
		return func() {}, nil
	}
	key := connStreams{kind: kind}
	if p, ok := peer.FromContext(ctx); ok {
		key.remote = p.Addr
	}
	capacity := int(in.Streams.Limit()) / streamBytes
	perConn := max(capacity/4, 1)
	if kind == WatchStream {
		perConn = min(perConn, maxWatchStreams)
	}
	open := &in.open
	open.mu.Lock()
	defer open.mu.Unlock()
	switch n := open.byConn[key]; {
	case key.remote != nil && n >= perConn:
		return nil, fault.New(fault.Busy,
			"the connection has %d open streams of this kind, which is this node's limit per connection "+
				"(derived from --memory)", perConn).
			WithRemedy("close streams, use more connections, or give the node more memory")
	case kind == SubscriptionStream && open.byKind[kind] >= capacity-capacity/8:
		return nil, errNoRoom(fmt.Sprintf(" by its limit of %d subscriptions", open.byKind[kind]), "subscriptions")
	case kind == RenewalStream && n == 0:
		in.Streams.Hold(streamBytes)
	case kind == WatchStream && open.byKind[kind] >= capacity-capacity/4, !in.Streams.Take(streamBytes):
		return nil, errNoRoom("", "streams")
	}
	if open.byConn == nil {
		open.byConn = make(map[connStreams]int)
	}
	open.byConn[key]++
	open.byKind[kind]++
	return func() {
		open.mu.Lock()
		defer open.mu.Unlock()
		in.Streams.Put(streamBytes)
		open.byKind[kind]--
		if open.byConn[key]--; open.byConn[key] == 0 {
			delete(open.byConn, key)
		}
	}, nil
}

// errNoRoom has a delay, by which clients tell it from a brief overload: room comes only when
// another stream ends.
func errNoRoom(detail, streams string) error {
	f := fault.New(fault.Busy, "this node's memory budget for streams is exhausted%s", detail).
		WithRemedy("use fewer %s, or give the node more memory with --memory", streams)
	f.RetryAfterMS = 1000
	return f
}
