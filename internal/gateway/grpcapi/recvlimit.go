package grpcapi

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

// sizeLimitRegistrar wraps gRPC services so that their responses respect the client's receive
// limit. Clients declare that limit in apimsg.RecvLimitHeader. In unary and server-streaming calls,
// the wrapper replaces an oversized response with an error. The handlers of bidirectional streams
// enforce the limit themselves.
type sizeLimitRegistrar struct {
	grpc.ServiceRegistrar
	status func(error) error
}

// RegisterService implements grpc.ServiceRegistrar.
func (f sizeLimitRegistrar) RegisterService(d *grpc.ServiceDesc, service any) {
	limited := *d
	limited.Methods, limited.Streams = slices.Clone(d.Methods), slices.Clone(d.Streams)
	for i, m := range d.Methods {
		limited.Methods[i].Handler = f.unary(m.Handler)
	}
	for i, s := range d.Streams {
		if !s.ClientStreams {
			limited.Streams[i].Handler = f.stream(s.Handler)
		}
	}
	f.ServiceRegistrar.RegisterService(&limited, service)
}

func (f sizeLimitRegistrar) unary(handle grpc.MethodHandler) grpc.MethodHandler {
	return func(
		service any, ctx context.Context, receive func(any) error, around grpc.UnaryServerInterceptor,
	) (any, error) {
		limit, declared, err := apimsg.RecvLimit(ctx)
		if err != nil {
			return nil, f.status(err)
		}
		reply, err := handle(service, ctx, receive, around)
		if err == nil && declared {
			err = f.check(reply, limit)
		}
		return reply, err
	}
}

func (f sizeLimitRegistrar) stream(handle grpc.StreamHandler) grpc.StreamHandler {
	return func(service any, s grpc.ServerStream) error {
		limit, declared, err := apimsg.RecvLimit(s.Context())
		if err != nil {
			return f.status(err)
		}
		if declared {
			s = sizeLimitStream{ServerStream: s, sizeLimitRegistrar: f, maxBytes: limit}
		}
		return handle(service, s)
	}
}

func (f sizeLimitRegistrar) check(reply any, limit int) error {
	if size := proto.Size(reply.(proto.Message)); size > limit {
		return f.status(apimsg.TooLarge("the call was executed, but its response", size, limit))
	}
	return nil
}

type sizeLimitStream struct {
	grpc.ServerStream
	sizeLimitRegistrar
	maxBytes int
}

// SendMsg implements grpc.ServerStream.
func (s sizeLimitStream) SendMsg(m any) error {
	if err := s.check(m, s.maxBytes); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}
