// Package clienttest is a server in memory, for tests of programs that use the client. It is a
// small model of keys and events, and you can make it fail. It answers like a cluster, but does not
// imitate its nodes. Every keyspace exists, and reads that may miss something miss nothing. The
// server keeps all events and dead letters, whatever their retention says, and groups may have any
// number of events to try again or acked out of order.
package clienttest

import (
	"context"
	"errors"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Faults change the server's answers. The server calls each function, if it is set, before it
// acts. If the function returns nil, the server goes on as usual. A function may block. Set
// them before you use the server.
type Faults struct {
	// Call may answer a call on the KV stream.
	Call func(*almanacv1.StreamCall) *almanacv1.StreamReply
	// Lose may lose the answer to a call on the KV stream: the server has done the call, and then
	// the connection breaks.
	Lose func(*almanacv1.StreamCall) bool
	// Unary may fail a unary call. method is its full name.
	Unary func(method string, request any) error
	// Publish may answer for one event.
	Publish func(*almanacv1.NewEvent) *almanacv1.Published
	// Ack may answer an ack.
	Ack func(*almanacv1.Ack) *almanacv1.AckResult
	// Notice may tell a new subscriber why the server delivers nothing.
	Notice func() *almanacv1.Error
	// Open may fail a subscription.
	Open func(*almanacv1.SubscribeOpen) error
	// Listed may break a list of events after it has sent one.
	Listed func(*almanacv1.StoredEvent) error
	// Leave is called when a subscriber half-closes its stream. The server answers only after
	// it returns.
	Leave func()
}

// Server is a node in memory.
type Server struct {
	almanacv1.UnimplementedKVServer

	Faults Faults

	// AckTimeout is the time to ack an event after the application has taken it, in groups whose
	// policy does not say. 0 means 30 s.
	AckTimeout time.Duration

	// These are the answers of the Cluster service.
	StatusAnswer *almanacv1.StatusResponse
	NodeList     []*almanacv1.Node
	RangeList    []*almanacv1.RangeInfo
	ChainList    []*almanacv1.Chain
	RouteList    []*almanacv1.Route // the routes, with NodeList; none if it is nil

	listener *bufconn.Listener
	grpc     *grpc.Server
	done     chan struct{} // closed when the server stops

	mu        sync.Mutex
	cut       chan struct{} // closed to break all streams
	frames    int           // number of KV frames received
	calls     int           // number of calls in them
	revision  uint64
	spaces    map[string]keyspace
	topics    map[string]*topic
	lastID    uint64          // of topics and groups
	responses map[request]any // to writes that their client may try again
}

// request names a write, or an event of a publish.
type request struct{ client, number, event uint64 }

// once answers a request like the first time, or by f if this is the first time. mu is held.
func once[T any](s *Server, id *almanacv1.RequestId, event int, f func() T) T {
	if id == nil {
		return f()
	}
	r := request{id.GetClientId(), id.GetNumber(), uint64(event)}
	if before, ok := s.responses[r].(T); ok {
		return before
	}
	response := f()
	s.responses[r] = response
	return response
}

// Start starts a server. Call Stop when you are done.
func Start() *Server {
	s := &Server{
		listener: bufconn.Listen(1 << 20), done: make(chan struct{}), cut: make(chan struct{}),
		revision: 1 << 60, spaces: map[string]keyspace{}, topics: map[string]*topic{}, responses: map[request]any{},
	}
	s.grpc = grpc.NewServer(grpc.UnaryInterceptor(s.intercept), grpc.MaxRecvMsgSize(64<<20),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{
			MinTime: 5 * time.Second, PermitWithoutStream: true,
		}))
	almanacv1.RegisterKVServer(s.grpc, s)
	almanacv1.RegisterTransactionsServer(s.grpc, transactionsServer{s: s})
	almanacv1.RegisterEventsServer(s.grpc, eventsServer{Server: s})
	almanacv1.RegisterGroupsServer(s.grpc, groupsServer{s: s})
	almanacv1.RegisterDeadLettersServer(s.grpc, deadLettersServer{s: s})
	almanacv1.RegisterClusterServer(s.grpc, clusterServer{s: s})
	go func() { _ = s.grpc.Serve(s.listener) }() // ends when the server stops
	return s
}

// Serve also accepts connections from l, until the server stops.
func (s *Server) Serve(l net.Listener) { go func() { _ = s.grpc.Serve(l) }() }

// Stop stops the server and closes all connections.
func (s *Server) Stop() {
	s.mu.Lock()
	select {
	case <-s.done:
	default:
		close(s.done)
	}
	s.mu.Unlock()
	s.grpc.Stop()
	_ = s.listener.Close()
}

// BreakStreams ends all streams with the error of a lost connection.
func (s *Server) BreakStreams() {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.cut)
	s.cut = make(chan struct{})
}

// Received returns the number of KV frames and of calls in them.
func (s *Server) Received() (frames, calls int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.frames, s.calls
}

// broken returns a channel that BreakStreams closes.
func (s *Server) broken() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cut
}

// errBroken is the error of a broken stream. Like gRPC's own error it has no details.
var errBroken = status.Error(codes.Unavailable, "the connection broke")

func (s *Server) intercept(
	ctx context.Context, request any, info *grpc.UnaryServerInfo, do grpc.UnaryHandler,
) (any, error) {
	if s.Faults.Unary != nil {
		if err := s.Faults.Unary(info.FullMethod, request); err != nil {
			return nil, err
		}
	}
	return do(ctx, request)
}

// Network connects clients with servers. The keys are addresses.
type Network map[string]*Server

// DialOption makes a client connect through the network.
func (n Network) DialOption() grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		s := n[address]
		if s == nil {
			return nil, errors.New("connection refused")
		}
		select {
		case <-s.done:
			return nil, errors.New("connection refused")
		default:
		}
		return s.listener.DialContext(ctx)
	})
}

// Error returns an error as a server sends it within a message.
func Error(code codes.Code, reason, message string) *almanacv1.Error {
	return &almanacv1.Error{
		Code: int32(code), Message: message,
		Detail: &almanacv1.ErrorDetail{Reason: reason, Remedy: "remedy of " + reason},
	}
}

// StatusError returns an error as a server returns it from a call.
func StatusError(code codes.Code, reason, message string) error {
	return withStatus(Error(code, reason, message))
}

func withStatus(e *almanacv1.Error) error {
	st, err := status.New(codes.Code(uint32(e.GetCode())), e.GetMessage()).WithDetails(e.GetDetail())
	if err != nil {
		return err
	}
	return st.Err()
}

// clusterServer returns the answers that the test has set.
type clusterServer struct {
	almanacv1.UnimplementedClusterServer
	s *Server
}

func (c clusterServer) Init(context.Context, *almanacv1.InitRequest) (*almanacv1.InitResponse, error) {
	return &almanacv1.InitResponse{ClusterId: "00112233445566778899aabbccddeeff", NodeId: 1}, nil
}

func (c clusterServer) Status(context.Context, *almanacv1.StatusRequest) (*almanacv1.StatusResponse, error) {
	if c.s.StatusAnswer == nil {
		return &almanacv1.StatusResponse{}, nil
	}
	return c.s.StatusAnswer, nil
}

func (c clusterServer) Nodes(context.Context, *almanacv1.NodesRequest) (*almanacv1.NodesResponse, error) {
	return &almanacv1.NodesResponse{Nodes: c.s.NodeList}, nil
}

func (c clusterServer) Ranges(context.Context, *almanacv1.RangesRequest) (*almanacv1.RangesResponse, error) {
	return &almanacv1.RangesResponse{Ranges: c.s.RangeList}, nil
}

func (c clusterServer) Chains(context.Context, *almanacv1.ChainsRequest) (*almanacv1.ChainsResponse, error) {
	return &almanacv1.ChainsResponse{Chains: c.s.ChainList}, nil
}

func (c clusterServer) ChangeChain(
	_ context.Context, r *almanacv1.ChangeChainRequest,
) (*almanacv1.ChangeChainResponse, error) {
	now := &almanacv1.Chain{RangeId: r.GetRangeId(), Epoch: 8, Effective: true}
	members := r.GetReorder().GetNodeIds()
	if n := r.GetRecover(); n != 0 {
		members = []uint64{n}
	}
	for _, n := range members {
		now.Members = append(now.Members, &almanacv1.ChainMember{NodeId: n})
	}
	return &almanacv1.ChangeChainResponse{Chain: now}, nil
}

func (c clusterServer) Routes(_ *almanacv1.RoutesRequest, stream almanacv1.Cluster_RoutesServer) error {
	if c.s.RouteList == nil {
		return status.Error(codes.Unimplemented, "there are no routes")
	}
	if err := stream.Send(&almanacv1.RoutesResponse{
		Changed: c.s.RouteList, Nodes: c.s.NodeList, Complete: true,
	}); err != nil {
		return err
	}
	<-stream.Context().Done()
	return nil
}

// Stopped returns a channel that is closed when the server stops. A fault that blocks forever
// should wait for it.
func (s *Server) Stopped() <-chan struct{} { return s.done }
