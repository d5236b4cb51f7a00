package grpcapi

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

// fitting registers services. It refuses the answers of unary calls, and the messages of streams
// that only the server sends, if the client says that it does not take them. Other streams see to
// that themselves.
type fitting struct {
	grpc.ServiceRegistrar
	status func(error) error
}

// RegisterService implements grpc.ServiceRegistrar.
func (f fitting) RegisterService(d *grpc.ServiceDesc, service any) {
	fits := *d
	fits.Methods, fits.Streams = slices.Clone(d.Methods), slices.Clone(d.Streams)
	for i, m := range d.Methods {
		fits.Methods[i].Handler = f.unary(m.Handler)
	}
	for i, s := range d.Streams {
		if !s.ClientStreams {
			fits.Streams[i].Handler = f.stream(s.Handler)
		}
	}
	f.ServiceRegistrar.RegisterService(&fits, service)
}

func (f fitting) unary(handle grpc.MethodHandler) grpc.MethodHandler {
	return func(
		service any, ctx context.Context, receive func(any) error, around grpc.UnaryServerInterceptor,
	) (any, error) {
		most, said, err := apimsg.RecvLimit(ctx)
		if err != nil {
			return nil, f.status(err)
		}
		reply, err := handle(service, ctx, receive, around)
		if err == nil && said {
			err = f.check(reply, most)
		}
		return reply, err
	}
}

func (f fitting) stream(handle grpc.StreamHandler) grpc.StreamHandler {
	return func(service any, s grpc.ServerStream) error {
		most, said, err := apimsg.RecvLimit(s.Context())
		if err != nil {
			return f.status(err)
		}
		if said {
			s = fittingStream{ServerStream: s, fitting: f, most: most}
		}
		return handle(service, s)
	}
}

func (f fitting) check(reply any, most int) error {
	if size := proto.Size(reply.(proto.Message)); size > most {
		return f.status(apimsg.TooLarge("the call was carried out, but its answer", size, most))
	}
	return nil
}

type fittingStream struct {
	grpc.ServerStream
	fitting
	most int
}

// SendMsg implements grpc.ServerStream.
func (s fittingStream) SendMsg(m any) error {
	if err := s.check(m, s.most); err != nil {
		return err
	}
	return s.ServerStream.SendMsg(m)
}
