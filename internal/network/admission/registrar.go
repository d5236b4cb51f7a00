package admission

import (
	"context"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// streamBytes is the approximate memory that an idle client stream needs: its goroutines, and the
// data that flow control lets the client send before the server reads it.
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
	// Waits, if set, cancels calls and streams that wait too long for their client. To use it,
	// create the gRPC server with the server option that the function Codec returns.
	Waits *Waits

	mu      sync.Mutex
	streams map[any]int // number of open streams by connection; the key is the connection's address value
}

// RegisterService implements grpc.ServiceRegistrar. It registers each unary method as a stream with
// one message in each direction, which makes no difference to clients. Only a stream handler can
// account for the memory of both messages. For an ordinary unary method, gRPC receives the request
// before the handler runs, and sends the response after the handler has returned.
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
		s.Handler = r.stream(s.Handler)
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

func (r *Registrar) stream(handle grpc.StreamHandler) grpc.StreamHandler {
	return func(impl any, s grpc.ServerStream) error {
		leave, err := r.countStream(s.Context())
		if err != nil {
			return r.Status(s.Context(), err)
		}
		defer leave()
		if !r.MemoryLimiter.Streams.Take(streamBytes) {
			return r.Status(s.Context(), fault.New(fault.Busy,
				"this node's memory budget for streams is exhausted").
				WithRemedy("use fewer streams, or give the node more memory with --memory"))
		}
		defer r.MemoryLimiter.Streams.Put(streamBytes)
		if r.Waits != nil {
			s = &watchedStream{ServerStream: s, waits: r.Waits}
		}
		return handle(impl, s)
	}
}

// countStream adds a new stream to its connection's count. One connection may use at most a quarter
// of the memory that is set aside for streams. Above that limit, countStream returns a Busy error.
// On success, the caller must call the returned function when the stream ends.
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

// messageBytes estimates the memory for a received message and for the command that is built from
// it.
func messageBytes(m any) int {
	if p, ok := m.(proto.Message); ok {
		return 2 * proto.Size(p)
	}
	return 0
}
