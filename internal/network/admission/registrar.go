package admission

import (
	"context"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// streamBytes is the approximate memory cost of an idle client stream. It includes the stream's
// goroutines and its flow control window.
const streamBytes = 32 << 10

// Registrar registers gRPC services so that their calls reserve memory from a MemoryLimiter. A call
// reserves memory before its request is received, and releases it when its response has been sent.
type Registrar struct {
	Server        grpc.ServiceRegistrar
	MemoryLimiter *MemoryLimiter
	// Status converts an error into a gRPC status error.
	Status func(context.Context, error) error
	// Unary, if set, is called around the handlers of unary methods.
	Unary grpc.UnaryServerInterceptor
	// Waits, if set, cancels calls and streams that wait too long for their client. It works only
	// if the gRPC server was created with the option Codec().
	Waits *Waits
	// StreamStatus, if set, replaces Status when a stream is rejected.
	StreamStatus func(context.Context, error) error
	// Flushed lists the full names of the streaming methods whose handlers account for the memory
	// of a message until SendMsg returns. It then waits until a large message has been written.
	Flushed []string

	mu      sync.Mutex
	streams map[any]int // number of open streams per connection, keyed by the connection's remote address
}

// RegisterService implements grpc.ServiceRegistrar. It registers each unary method as a stream with
// one message in each direction. Clients see no difference.
//
// This lets the handler account for the memory of the request and the response. An ordinary unary
// handler cannot do that: gRPC receives the request before the handler runs, and sends the response
// after it returns.
func (r *Registrar) RegisterService(d *grpc.ServiceDesc, impl any) {
	wrapped := *d
	wrapped.Methods = nil
	wrapped.Streams = make([]grpc.StreamDesc, 0, len(d.Methods)+len(d.Streams))
	for _, m := range d.Methods {
		wrapped.Streams = append(wrapped.Streams, grpc.StreamDesc{
			StreamName: m.MethodName, Handler: r.unary("/"+d.ServiceName+"/"+m.MethodName, m.Handler),
		})
	}
	for _, s := range d.Streams {
		s.Handler = r.stream(s.Handler, slices.Contains(r.Flushed, "/"+d.ServiceName+"/"+s.StreamName))
		wrapped.Streams = append(wrapped.Streams, s)
	}
	r.Server.RegisterService(&wrapped, impl)
}

func (r *Registrar) unary(method string, handle grpc.MethodHandler) grpc.StreamHandler {
	around := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		info.FullMethod = method
		return r.Unary(ctx, req, info, next)
	}
	if r.Unary == nil {
		around = nil
	}
	return func(impl any, s grpc.ServerStream) error {
		call, err := r.MemoryLimiter.Enter()
		if err != nil {
			return r.Status(s.Context(), err)
		}
		defer call.Leave()
		receive := func(m any) error {
			if err := r.Waits.receive(s, r.MemoryLimiter.maxWaitingCalls(), m); err != nil {
				if fault.KindOf(err) == fault.Busy {
					return r.Status(s.Context(), err)
				}
				return err
			}
			if err := call.Received(m); err != nil {
				return r.Status(s.Context(), err)
			}
			return nil
		}
		reply, err := handle(impl, With(s.Context(), call), receive, around)
		if err != nil {
			return err
		}
		return r.Waits.sendReply(s, reply)
	}
}

func (r *Registrar) stream(handle grpc.StreamHandler, flushed bool) grpc.StreamHandler {
	status := r.Status
	if r.StreamStatus != nil {
		status = r.StreamStatus
	}
	return func(impl any, s grpc.ServerStream) error {
		leave, err := r.countStream(s.Context())
		if err != nil {
			return status(s.Context(), err)
		}
		defer leave()
		if !r.MemoryLimiter.Streams.Take(streamBytes) {
			return status(s.Context(), fault.New(fault.Busy,
				"this node's memory budget for streams is exhausted").
				WithRemedy("use fewer streams, or give the node more memory with --memory"))
		}
		defer r.MemoryLimiter.Streams.Put(streamBytes)
		if r.Waits != nil {
			s = &watchedStream{ServerStream: s, waits: r.Waits, flushed: flushed}
		}
		return handle(impl, s)
	}
}

// countStream increments the number of open streams on the caller's connection. It returns a Busy
// error if that connection would use more than a quarter of the memory budget for streams. On
// success, the caller must call the returned function when the stream ends.
func (r *Registrar) countStream(ctx context.Context) (leave func(), err error) {
	p, ok := peer.FromContext(ctx)
	if !ok || r.MemoryLimiter.Streams == nil {
		return func() {}, nil
	}
	maxStreams := max(int(r.MemoryLimiter.Streams.Limit())/streamBytes/4, 1)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.streams[p.Addr] >= maxStreams {
		return nil, fault.New(fault.Busy,
			"the connection has %d open streams, which is this node's limit per connection (derived from --memory)",
			maxStreams).
			WithRemedy("close streams, use more connections, or give the node more memory")
	}
	if r.streams == nil {
		r.streams = make(map[any]int)
	}
	r.streams[p.Addr]++
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.streams[p.Addr]--; r.streams[p.Addr] == 0 {
			delete(r.streams, p.Addr)
		}
	}, nil
}

// messageBytes estimates how much memory a received message needs, including the command that will
// be built from it.
func messageBytes(m any) int {
	if p, ok := m.(proto.Message); ok {
		return 2 * proto.Size(p)
	}
	return 0
}
