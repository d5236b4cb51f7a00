// Package clienttest provides an in-memory fake server, through which the tests of the Go client
// and of the commands inject faults. The fake models keys and events. It responds like a cluster,
// but does not simulate individual nodes. Tests that need no fault use package almanactest, which
// runs a real node.
//
// It differs from a real cluster in these ways:
//   - Every keyspace exists.
//   - Reads that allow a stale result return the newest state.
//   - Retention never deletes events or dead letters.
//   - A group's retry list and ack window are unbounded.
//   - Events cannot be snoozed, so a worker does not isolate those with unanswered deliveries.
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

// Faults are optional hooks that inject failures into the server's responses. Unless noted
// otherwise, the server calls a hook before it handles the request. If the hook returns nil, the
// server proceeds as usual. A hook may block. Set the hooks before you use the server.
type Faults struct {
	// Call intercepts each call on the KV stream. If it returns a reply, the server sends that
	// reply and does not execute the call. While the server responds to no call for 250 ms or more,
	// the client also sends probes, which are Begin calls.
	Call func(*almanacv1.StreamCall) *almanacv1.StreamReply
	// Lose simulates a lost reply on the KV stream. It is called after a call has taken effect. If
	// it returns true, the server drops the reply and breaks all streams.
	Lose func(*almanacv1.StreamCall) bool
	// Unary is called before each unary RPC but Cluster.Level, with the full gRPC method name. If
	// it returns an error, the RPC fails with that error.
	Unary func(method string, request any) error
	// Publish intercepts each published event. If it returns a result, the server reports that
	// result and does not publish the event.
	Publish func(*almanacv1.NewEvent) *almanacv1.Published
	// Ack intercepts each ack. If it returns a result, the server reports that result and does not
	// apply the ack.
	Ack func(*almanacv1.Ack) *almanacv1.AckResult
	// Notice returns an informational message that the server sends to each new subscriber.
	Notice func() *almanacv1.Error
	// Open is called for each new subscription. If it returns an error, the server rejects the
	// subscription.
	Open func(*almanacv1.SubscribeOpen) error
	// Listed is called each time the server has sent one event of a listing. If it returns an
	// error, the stream fails.
	Listed func(*almanacv1.StoredEvent) error
	// Leave is called when a subscriber half-closes its stream. The server ends the stream only
	// after Leave returns.
	Leave func()
}

// Server is an in-memory fake of a node.
type Server struct {
	almanacv1.UnimplementedKVServer

	Faults Faults

	// AckTimeout is the ack deadline of groups whose policy does not set one. 0 means 30 s.
	AckTimeout time.Duration

	// These fields are the responses of the Cluster service.
	StatusAnswer *almanacv1.StatusResponse
	NodeList     []*almanacv1.Node
	RangeList    []*almanacv1.RangeInfo
	ChainList    []*almanacv1.Chain
	// RouteList and NodeList together form the response of the Routes RPC. If RouteList is nil,
	// that RPC never responds.
	RouteList []*almanacv1.Route

	listener *bufconn.Listener
	grpc     *grpc.Server
	done     chan struct{} // closed when the server stops

	mu        sync.Mutex
	cut       chan struct{} // closed to break all streams
	frames    int           // number of KV frames received
	calls     int           // number of calls in the received KV frames
	revision  uint64
	spaces    map[string]keyspace
	topics    map[string]*topic
	lastID    uint64          // the last ID given to a topic or a group
	responses map[request]any // results of writes by request ID, to deduplicate retries
}

// request is the deduplication key of a write, or of one event in a publish request.
type request struct{ client, number, event uint64 }

// once makes a request idempotent. It calls f for the first attempt, and returns the stored result
// for a retry. mu is held.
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
	almanacv1.RegisterRecordsServer(s.grpc, recordsServer{})
	almanacv1.RegisterClusterServer(s.grpc, clusterServer{s: s})
	go func() { _ = s.grpc.Serve(s.listener) }() // ends when the server stops
	return s
}

// Serve makes the server accept connections from an additional listener, until the server stops.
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

// Received returns the number of KV frames that the server has received, and the number of calls in
// them, including probes.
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

// errBroken is the error that a broken stream returns. It has no status details, just like the
// error that gRPC returns for a lost connection.
var errBroken = status.Error(codes.Unavailable, "the connection broke")

func (s *Server) intercept(
	ctx context.Context, request any, info *grpc.UnaryServerInfo, do grpc.UnaryHandler,
) (any, error) {
	if s.Faults.Unary != nil && info.FullMethod != almanacv1.Cluster_Level_FullMethodName {
		if err := s.Faults.Unary(info.FullMethod, request); err != nil {
			return nil, err
		}
	}
	return do(ctx, request)
}

// Network is an in-memory network that maps addresses to servers.
type Network map[string]*Server

// DialOption returns a gRPC option that makes a client connect to the in-memory servers in n.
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

// Error builds an error of the type that a server embeds in a response message.
func Error(code codes.Code, reason, message string) *almanacv1.Error {
	return &almanacv1.Error{
		Code: int32(code), Message: message,
		Detail: &almanacv1.ErrorDetail{Reason: reason, Remedy: "remedy of " + reason},
	}
}

// StatusError returns an error in the form that a server returns as the status of a call.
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

// Cluster is the part of the Cluster service that each client calls by itself.
type Cluster struct {
	almanacv1.UnimplementedClusterServer
}

// Level reports the lowest feature level that the client accepts.
func (Cluster) Level(context.Context, *almanacv1.LevelRequest) (*almanacv1.LevelResponse, error) {
	return &almanacv1.LevelResponse{Level: 9}, nil
}

// Routes never responds, so that the client keeps to its endpoints.
func (Cluster) Routes(_ *almanacv1.RoutesRequest, stream almanacv1.Cluster_RoutesServer) error {
	<-stream.Context().Done()
	return nil
}

// clusterServer is the Cluster service. It returns the responses that the test has set.
type clusterServer struct {
	Cluster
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
		return c.Cluster.Routes(nil, stream)
	}
	if err := stream.Send(&almanacv1.RoutesResponse{
		Changed: c.s.RouteList, Nodes: c.s.NodeList, Complete: true,
	}); err != nil {
		return err
	}
	<-stream.Context().Done()
	return nil
}

// Stopped returns a channel that is closed when the server stops. A hook that simulates a hang
// should block on it.
func (s *Server) Stopped() <-chan struct{} { return s.done }
