package transport

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/client/internal/mux"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Server is the client's view of one node: a gRPC connection, and the stream that KV calls share.
type Server struct {
	address     string
	reconnector reconnector
	Conn        *grpc.ClientConn
	requests    *requestIDs
	// lastDial is the result of the last connection attempt. It is nil before the first attempt. It
	// also stays nil if DialOptions replace the client's dialer.
	lastDial atomic.Pointer[dialResult]
	// http helps to explain why the client cannot connect. It is the status code that the server
	// returned for an HTTP/1 probe, or 0 if no response has arrived.
	http  atomic.Int32
	certs string // certificate directory, copied from Options.Certs
	auth  *authenticator

	load       readLoad
	latest     atomic.Pointer[countingConn]
	responses  atomic.Uint64 // the number of frames that the shared streams have received
	cutOff     atomic.Bool   // the last probe has failed
	probing    atomic.Bool   // see Pool.probe
	worked     atomic.Bool   // a connection has been ready
	Proxied    atomic.Bool   // a response has come through an HTTP proxy
	avoidUntil atomic.Int64  // routing skips this server until this time, in Unix nanoseconds

	level         *atomic.Uint32 // the cluster's feature level as far as it is known; all servers share it
	levelRequests singleflight.Group

	membership       *membership // all servers share it
	shown            atomic.Pointer[shownIdentity]
	identityRequests singleflight.Group

	opening sync.Mutex // held while mux is replaced
	// mux is the shared stream. If it is nil or broken, the next call opens a new stream.
	mux atomic.Pointer[mux.Mux]
}

func newServer(address string, requests *requestIDs, opts Options) (*Server, error) {
	s := &Server{address: address, requests: requests, certs: opts.Certs, auth: opts.auth, level: opts.level}
	s.membership = opts.membership
	s.reconnector.init(address)
	dial := s.dial
	if len(opts.DialOptions) > 0 {
		dial = s.dialCounting
	}
	options := append([]grpc.DialOption{
		grpc.WithResolvers(s.reconnector.resolver),
		grpc.WithContextDialer(dial),
		grpc.WithTransportCredentials(countingCredentials{s.credentials(), s}),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay: 50 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second,
			},
			MinConnectTimeout: 3 * time.Second,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 15 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxReceiveBytes)),
		grpc.WithChainUnaryInterceptor(
			func(
				ctx context.Context, method string, r, reply any, conn *grpc.ClientConn, call grpc.UnaryInvoker,
				o ...grpc.CallOption,
			) error {
				if probe, ok := r.(*healthpb.HealthCheckRequest); ok && probe.GetService() == identityService {
					return call(ctx, method, r, reply, conn, o...)
				}
				if e := s.membership.admit(ctx, s); e != nil {
					return e
				}
				if e := s.checkLevel(ctx, minLevelOf(method), r); e != nil {
					return e
				}
				ctx, err := opts.auth.attachToken(ctx, method, conn)
				if err != nil {
					return err
				}
				ctx = withRecvLimit(wire.WithTraceparent(ctx), o)
				return opts.auth.observe(method, call(ctx, method, r, reply, conn, o...))
			}),
		grpc.WithChainStreamInterceptor(
			func(
				ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
				o ...grpc.CallOption,
			) (grpc.ClientStream, error) {
				if e := s.membership.admit(ctx, s); e != nil {
					return nil, e
				}
				if e := s.checkLevel(ctx, minLevelOf(method), nil); e != nil {
					return nil, e
				}
				withToken, err := opts.auth.attachToken(ctx, method, conn)
				if err != nil {
					return nil, err
				}
				stream, err := open(withRecvLimit(withToken, o), d, conn, method, o...)
				if err != nil {
					return nil, err
				}
				return &levelStream{ClientStream: opts.auth.watch(method, stream), ctx: ctx, server: s}, nil
			}),
		grpc.WithDisableServiceConfig(),
		grpc.WithDisableRetry(), // the client has its own retry logic
	}, opts.DialOptions...)
	conn, err := grpc.NewClient("passthrough:///"+address, options...)
	if err != nil {
		return nil, rpcerr.Wrap(err, &rpcerr.Error{
			Reason: rpcerr.ReasonInvalid, Message: "cannot use endpoint \"" + address + "\": " + err.Error(),
		})
	}
	s.Conn = conn
	return s, nil
}

// credentials returns the transport credentials for the server: TLS if the client has certificates,
// and plaintext otherwise.
func (s *Server) credentials() credentials.TransportCredentials {
	if s.certs == "" {
		return insecure.NewCredentials()
	}
	return tlsCredentials{s}
}

// withRecvLimit adds the client's maximum receive size to the outgoing metadata, so that the server
// can reject a response that is too large. DialOptions may have overridden the default size.
func withRecvLimit(ctx context.Context, options []grpc.CallOption) context.Context {
	for _, o := range slices.Backward(options) {
		if limit, ok := o.(grpc.MaxRecvMsgSizeCallOption); ok {
			return metadata.AppendToOutgoingContext(ctx, "almanac-max-receive-bytes",
				strconv.Itoa(limit.MaxRecvMsgSize))
		}
	}
	return ctx
}

func (s *Server) close() error {
	s.opening.Lock()
	m := s.mux.Swap(nil)
	s.opening.Unlock()
	if m != nil {
		m.Fail(rpcerr.Closed("the client"))
	}
	if err := s.Conn.Close(); err != nil {
		return rpcerr.FromStatus(err)
	}
	return nil
}
