package transport

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// When nodes connect over gRPC, the dialing node opens a client stream of
// google.protobuf.BytesValue messages. Both nodes send their handshakes as gRPC metadata. The
// messages carry the transport's frames as raw bytes. A large frame spans several messages.
const (
	grpcService = "almanac.peer.v1.Transport"
	grpcMethod  = "Messages"
	grpcPeer    = "almanac-peer-bin"
	maxValue    = 512 << 10 // well below the peer port's limit of 1 MiB per message
)

// grpcStream sends frames to a peer as the BytesValue messages of a gRPC client stream.
type grpcStream struct {
	grpc.ClientStream
	client *grpc.ClientConn
}

// Write implements io.Writer.
func (s *grpcStream) Write(b []byte) (int, error) {
	for rest := b; len(rest) > 0; {
		n := min(len(rest), maxValue)
		if err := s.SendMsg(wrapperspb.Bytes(rest[:n])); err != nil {
			return len(b) - len(rest), err
		}
		rest = rest[n:]
	}
	return len(b), nil
}

// Read implements io.Reader. The peer never sends a response message, so Read blocks until the
// stream ends and then returns an error.
func (s *grpcStream) Read([]byte) (int, error) {
	return 0, withoutStatusCode(s.RecvMsg(&wrapperspb.BytesValue{}))
}

// withoutStatusCode returns an error that has only the message of err, without its gRPC status
// code.
func withoutStatusCode(err error) error { return errors.New(status.Convert(err).Message()) }

// Close implements io.Closer.
func (s *grpcStream) Close() error { return s.client.Close() }

func handshakeGRPC(conn net.Conn, addr string, ours handshake) (io.ReadWriteCloser, handshake, error) {
	conns := make(chan net.Conn, 1)
	conns <- conn
	client, err := grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			select {
			case c := <-conns:
				return c, nil
			default:
				// Prevent gRPC from redialing, because the link reconnects by itself.
				return nil, errors.New("the gRPC connection to the peer was lost")
			}
		}))
	if err != nil {
		return nil, handshake{}, err
	}
	theirs, stream, err := openGRPC(client, ours)
	if err != nil {
		client.Close()
		return nil, handshake{}, err
	}
	return &grpcStream{ClientStream: stream, client: client}, theirs, nil
}

func openGRPC(client *grpc.ClientConn, ours handshake) (handshake, grpc.ClientStream, error) {
	ctx := metadata.AppendToOutgoingContext(context.Background(), grpcPeer, string(ours.append(nil)))
	stream, err := client.NewStream(ctx, &grpc.StreamDesc{StreamName: grpcMethod, ClientStreams: true},
		"/"+grpcService+"/"+grpcMethod)
	if err != nil {
		return handshake{}, nil, withoutStatusCode(err)
	}
	header, err := stream.Header()
	if err != nil {
		return handshake{}, nil, withoutStatusCode(err)
	}
	if len(header.Get(grpcPeer)) == 0 {
		ended := stream.RecvMsg(&wrapperspb.BytesValue{})
		if status.Code(ended) == codes.Unimplemented {
			return handshake{}, nil, fault.New(fault.Unavailable,
				"the peer does not accept node-to-node messages over gRPC").
				WithRemedy("wait until the peer has joined the cluster, and run the same release on all nodes")
		}
		return handshake{}, nil, withoutStatusCode(ended)
	}
	theirs, err := readMetadata(header)
	return theirs, stream, err
}

// readMetadata returns the handshake in the metadata of a request or a response.
func readMetadata(md metadata.MD) (handshake, error) {
	values := md.Get(grpcPeer)
	if len(values) != 1 {
		return handshake{}, fault.New(fault.Corrupt,
			"a gRPC call on the peer port must carry exactly one handshake, got %d", len(values))
	}
	return readHandshake(bytes.NewReader([]byte(values[0])))
}

// Register adds the gRPC service that receives messages from other nodes. The argument s must be
// the gRPC server that listens on the peer port.
func (t *Links) Register(s grpc.ServiceRegistrar) { s.RegisterService(grpcServiceOf(t.acceptGRPC), t) }

func grpcServiceOf(accept grpc.StreamHandler) *grpc.ServiceDesc {
	return &grpc.ServiceDesc{
		ServiceName: grpcService,
		HandlerType: (*any)(nil),
		Streams:     []grpc.StreamDesc{{StreamName: grpcMethod, ClientStreams: true, Handler: accept}},
	}
}

// acceptGRPC serves an incoming stream from a peer that connects over gRPC. A gRPC server can end a
// stream only by returning from the handler. The handler therefore just waits for cancellation,
// while a separate goroutine receives the messages.
func (t *Links) acceptGRPC(_ any, stream grpc.ServerStream) error {
	ctx, end := context.WithCancel(stream.Context())
	defer end()
	in := &inbound{end: end, done: make(chan struct{})}
	if p, ok := peer.FromContext(ctx); ok {
		in.address = p.Addr.String()
	}
	ended := make(chan error, 1)
	go func() {
		ended <- t.serve(in, func() (handshake, io.Reader, error) {
			md, _ := metadata.FromIncomingContext(ctx)
			h, err := readMetadata(md)
			if err != nil {
				return h, nil, err
			}
			response, rejection := t.admit(&h, in)
			err = stream.SendHeader(metadata.Pairs(grpcPeer, string(response.append(nil))))
			return h, &valueReader{stream: stream}, errors.Join(rejection, err)
		})
	}()
	select {
	case err := <-ended:
		return status.Error(codes.Aborted, err.Error())
	case <-ctx.Done():
		return status.Error(codes.Unavailable, "the node has ended the stream")
	}
}

// valueReader reads the BytesValue messages of a gRPC stream as one sequence of bytes.
type valueReader struct {
	stream grpc.ServerStream
	rest   []byte
}

// Read implements io.Reader.
func (v *valueReader) Read(b []byte) (int, error) {
	for len(v.rest) == 0 {
		var next wrapperspb.BytesValue
		if err := v.stream.RecvMsg(&next); err != nil {
			return 0, err
		}
		v.rest = next.Value
	}
	n := copy(b, v.rest)
	v.rest = v.rest[n:]
	return n, nil
}
