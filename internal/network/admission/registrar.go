package admission

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
)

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
	// Kind returns the kind of a streaming method. If it is nil, all are of kind OrdinaryStream.
	Kind func(method string) StreamKind
}

func (r *Registrar) kind(method string) StreamKind {
	if r.Kind == nil {
		return OrdinaryStream
	}
	return r.Kind(method)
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
		kind := r.kind("/" + d.ServiceName + "/" + s.StreamName)
		handle := r.stream(s.Handler, kind, true)
		if kind == PollStream {
			s.Handler = r.poll(handle)
		} else {
			s.Handler = r.limitDecoding(handle)
		}
		wrapped.Streams = append(wrapped.Streams, s)
	}
	r.Server.RegisterService(&wrapped, impl)
}

func (r *Registrar) limitDecoding(handle grpc.StreamHandler) grpc.StreamHandler {
	if r.Waits == nil || r.MemoryLimiter.Bytes == nil { // Without Waits, the server may lack the codec.
		return handle
	}
	pool := r.MemoryLimiter.decodedStreams()
	return func(impl any, s grpc.ServerStream) error {
		limited := &limitedStream{ServerStream: s, status: r.Status, pool: pool}
		defer limited.end()
		return handle(impl, limited)
	}
}

func (r *Registrar) unary(method string, handle grpc.MethodHandler) grpc.StreamHandler {
	around := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		info.FullMethod = method
		return r.Unary(ctx, req, info, next)
	}
	if r.Unary == nil {
		around = nil
	}
	return r.admit(func(impl any, s grpc.ServerStream, call *Call) error {
		receive := func(m any) error { return r.receive(s, call, m) }
		reply, err := handle(impl, With(s.Context(), call), receive, around)
		if err != nil {
			return err
		}
		return r.Waits.sendReply(s, reply)
	})
}

// poll admits a PollStream and its request like a unary call.
func (r *Registrar) poll(handle grpc.StreamHandler) grpc.StreamHandler {
	return r.admit(func(impl any, s grpc.ServerStream, call *Call) error {
		return handle(impl, &callStream{ServerStream: s, registrar: r, call: call})
	})
}

// admit runs a handler if there is memory for another call, and then releases the call's memory.
func (r *Registrar) admit(handle func(impl any, s grpc.ServerStream, call *Call) error) grpc.StreamHandler {
	return func(impl any, s grpc.ServerStream) error {
		call, err := r.MemoryLimiter.Enter()
		if err != nil {
			return r.Status(s.Context(), err)
		}
		defer call.Leave()
		return handle(impl, s, call)
	}
}

// receive reserves the memory for a call's request, and decodes the request into m.
func (r *Registrar) receive(s grpc.ServerStream, call *Call, m any) error {
	err := r.Waits.receive(s, call, m)
	if kind := fault.KindOf(err); kind == fault.Busy || kind == fault.TooLarge {
		return r.Status(s.Context(), err)
	}
	return err
}

// callStream is a gRPC stream whose request counts against the memory of a Call.
type callStream struct {
	grpc.ServerStream
	registrar *Registrar
	call      *Call
}

// RecvMsg implements grpc.ServerStream.
func (s *callStream) RecvMsg(m any) error { return s.registrar.receive(s.ServerStream, s.call, m) }

// messageBytes estimates how much memory a received message needs, including the command that will
// be built from it.
func messageBytes(m any) int {
	if p, ok := m.(proto.Message); ok {
		return 2 * proto.Size(p)
	}
	return 0
}
