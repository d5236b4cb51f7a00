package grpcapi

import (
	"context"
	"math"
	"slices"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// A client of gRPC refuses messages above its own limit, which the server does not see. So the
// server cuts what it can cut into messages below the default limit. An answer that cannot be cut
// goes to clients that may have raised their limit, unless they say in this header how many bytes
// they take. Then the server refuses a larger answer with a sentence that helps, and other calls on
// the same stream go on.
const takesHeader = "almanac-max-receive-bytes"

// defaultTakes is the largest message that clients of gRPC take by default, in bytes.
const defaultTakes = 4 << 20

// takes returns the size of the largest message that a client says it takes, and at least the
// default. said is false if it has not said anything.
func takes(ctx context.Context) (bytes int, said bool, err error) {
	values := metadata.ValueFromIncomingContext(ctx, takesHeader)
	if len(values) == 0 {
		return math.MaxInt, false, nil
	}
	n, err := strconv.Atoi(values[0])
	if err != nil || n < 0 {
		return 0, false, fault.New(fault.Invalid, "the header %s is %q", takesHeader, values[0]).
			WithRemedy("set it to a number of bytes, or leave it out")
	}
	return max(n, defaultTakes), true, nil
}

// tooLarge is the fault of an answer that its client would not take.
func tooLarge(what string, size, takes int) *fault.Error {
	return fault.New(fault.TooLarge, "%s has %d bytes, and the client takes messages of %d", what, size, takes).
		WithRemedy("raise the client's maximum size of a received message (in Go: grpc.MaxCallRecvMsgSize) and its "+
			"header %s", takesHeader)
}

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
		most, said, err := takes(ctx)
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
		most, said, err := takes(s.Context())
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
		return f.status(tooLarge("the call was carried out, but its answer", size, most))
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
