// Package httpapi serves the almanac.v1 API over HTTP/1.1. Programs make unary calls with the
// Connect protocol, and receive server streams as binary frames, JSON lines or server-sent events.
// For use with curl, REST-style paths under /v1/ give access to keys, topics and a summary of the
// cluster.
//
// Every request goes to the same handlers as a gRPC request, so admission control, metrics and
// errors behave the same. This package translates only the REST-style requests, and forwards all
// other calls unchanged. EtcdGateway does the same for etcd's API, on the client port.
package httpapi

import (
	"cmp"
	"context"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/spans"
)

// Options configure a Server.
type Options struct {
	// Node is this node's ID, or 0 if it has none yet. Responses report it in the Almanac-Node
	// header.
	Node base.NodeID
	// MemoryLimiter applies memory-based admission control to calls.
	MemoryLimiter *admission.MemoryLimiter
	// Status converts a *fault.Error into a gRPC status error. It leaves other errors unchanged.
	Status func(context.Context, error) error
	// Unary is a gRPC interceptor. The server wraps every handler in it.
	Unary grpc.UnaryServerInterceptor
	// Stream is the interceptor for the handlers of bidirectional streams.
	Stream grpc.StreamServerInterceptor
	// Local is set if the server is reachable only from this machine. As a defence against DNS
	// rebinding, the server then rejects requests whose Host header names another host.
	Local bool
	// Host is the name under which the node advertises the server, which Local does not reject.
	Host string
	// Authenticates reports whether access control is enabled. A nil function means that access
	// control is disabled.
	Authenticates func() bool
	// Admitted reports whether a caller has valid credentials, or needs none. Only such a caller
	// may send a batch with very many headers. A nil function admits none.
	Admitted func(context.Context) bool
	// Streams is the maximum number of concurrent streaming responses. Each stream occupies a
	// connection until it ends, so the limit keeps some connections free for other requests.
	// Watches may use three quarters of it.
	Streams int
	// OnStreamRejected, if set, is called for each poll or stream that exceeds that limit.
	OnStreamRejected func()
	// RequestBytes is the maximum size of a request, and PayloadBytes is the maximum size of an
	// event's payload. They match the limits that the services enforce. The server discards an
	// oversized body instead of buffering it. 0 means maxBody.
	RequestBytes, PayloadBytes int
	// MaxWait is how long a client may stall while it sends its request or reads its response.
	MaxWait time.Duration
}

// Server serves gRPC services over HTTP. It is safe for concurrent use once all services are
// registered.
type Server struct {
	opts        Options
	calls       map[string]call   // unary methods, by path
	streams     map[string]stream // streaming methods, by path
	crossOrigin *http.CrossOriginProtection
	writes      writeLimiter

	openAwaits  atomic.Int64 // number of polls for results, which have their own limit
	openStreams atomic.Int64 // number of streams and long polls in progress
	openWatches atomic.Int64 // number of those that are in watchMethods

	inFlight       sync.RWMutex    // read-locked by each request; Stop takes the write lock and never releases it
	stopCtx        context.Context // cancelled when Stop's grace period ends
	cancelRequests context.CancelFunc
}

type call struct {
	service any
	handle  grpc.MethodHandler
}

type stream struct {
	service       any
	handle        grpc.StreamHandler
	clientStreams bool // the client also sends a stream, so the method is bidirectional
}

// New returns a Server that has no services yet. Add them with RegisterService.
func New(o Options) *Server {
	o.RequestBytes, o.PayloadBytes = cmp.Or(o.RequestBytes, maxBody), cmp.Or(o.PayloadBytes, maxBody)
	s := &Server{
		opts:        o,
		calls:       make(map[string]call),
		streams:     make(map[string]stream),
		crossOrigin: http.NewCrossOriginProtection(),
		writes:      newWriteLimiter(o.MemoryLimiter),
	}
	s.stopCtx, s.cancelRequests = context.WithCancel(context.Background())
	return s
}

// RegisterService implements grpc.ServiceRegistrar. Call it before the server gets requests.
func (s *Server) RegisterService(d *grpc.ServiceDesc, service any) {
	for _, m := range d.Methods {
		s.calls["/"+d.ServiceName+"/"+m.MethodName] = call{service, m.Handler}
	}
	for _, m := range d.Streams {
		s.streams["/"+d.ServiceName+"/"+m.StreamName] = stream{service, m.Handler, m.ClientStreams}
	}
}

// Stop rejects new requests and waits for the requests in flight. When ctx is done, Stop cancels
// the remaining requests. Call Stop only once.
func (s *Server) Stop(ctx context.Context) {
	defer context.AfterFunc(ctx, s.cancelRequests)()
	s.inFlight.Lock()
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	r = r.WithContext(withTraceparent(auth.WithHeader(r.Context(), r.Header), r.Header))
	x := &exchange{Server: s, r: r, w: w, control: http.NewResponseController(w)}
	serve, fail := x.connect, x.failConnect
	switch {
	case strings.HasPrefix(r.URL.Path, keysPath):
		serve, fail = x.keys, x.failJSON
	case strings.HasPrefix(r.URL.Path, topicsPath):
		serve, fail = x.topics, x.failJSON
	case r.URL.Path == loginPath:
		serve, fail, x.public = x.login, x.failJSON, true
	case r.URL.Path == overviewPath:
		serve, fail = x.overview, x.failJSON
	}
	x.run(serve, fail)
}

// withTraceparent copies a request's trace context into the gRPC metadata.
func withTraceparent(ctx context.Context, h http.Header) context.Context {
	traceparent := h.Get(spans.Header)
	if traceparent == "" {
		return ctx
	}
	md, _ := metadata.FromIncomingContext(ctx)
	return metadata.NewIncomingContext(ctx, metadata.Join(md, metadata.Pairs(spans.Header, traceparent)))
}

// run admits and serves the request, and passes any error to the callback `fail`.
func (x *exchange) run(serve func() error, fail func(error)) {
	// Prevent browsers from rendering a stored value as a web page.
	x.w.Header().Set("X-Content-Type-Options", "nosniff")
	if x.opts.Node != 0 {
		x.w.Header().Set("Almanac-Node", strconv.FormatUint(uint64(x.opts.Node), 10))
	}
	if err := x.admitAndServe(serve); err != nil {
		fail(err)
	}
	// Extend the write deadline, because some response data may still be buffered.
	_ = x.control.SetWriteDeadline(time.Now().Add(x.opts.MaxWait))
}

// overviewPath is the URL path of the cluster summary that the dashboard shows on its first page.
const overviewPath = "/v1/overview"

func (x *exchange) overview() error {
	if err := x.allow(http.MethodGet, http.MethodHead); err != nil {
		return err
	}
	reply, err := x.invoke(almanacv1.Cluster_Overview_FullMethodName, func(proto.Message) error { return nil })
	if err != nil {
		return err
	}
	line, err := marshalLine(reply)
	if err != nil {
		return fault.Wrap(fault.Internal, err, "cannot encode the overview")
	}
	x.respond("application/json", http.StatusOK, line)
	return nil
}

// exchange holds the state of one HTTP request and its response.
type exchange struct {
	*Server
	r           *http.Request
	w           http.ResponseWriter
	control     *http.ResponseController
	memory      *admission.Call
	write       admittedWrite
	isWrite     bool   // the body brings new data, so the writeLimiter must admit it
	streamType  string // media type of a streaming response
	marksEnd    bool   // whether a complete stream ends with endMarker
	public      bool   // the path needs no credentials
	bodyStarted bool   // part of the response body has been sent
}

// admitAndServe calls the callback `serve` if three conditions hold:
//   - The request passes checkOriginAndHost.
//   - The server has not stopped.
//   - Admission control admits the request.
func (x *exchange) admitAndServe(serve func() error) error {
	if err := x.checkOriginAndHost(); err != nil {
		return err
	}
	if !x.inFlight.TryRLock() {
		return fault.New(fault.Stopped, "this node is not accepting client requests at the moment")
	}
	defer x.inFlight.RUnlock()
	ctx, cancel := context.WithCancel(x.r.Context())
	defer cancel()
	defer context.AfterFunc(x.stopCtx, cancel)()
	var err error
	if x.memory, err = x.opts.MemoryLimiter.Enter(); err != nil {
		x.discardBody()
		return err
	}
	defer x.releaseMemory()
	x.r = x.r.WithContext(ctx)
	// Clear the read deadline, because a call may run for longer than the server's read timeout.
	_ = x.control.SetReadDeadline(time.Time{})
	if err = serve(); err != nil { // net/http now discards any unread part of the body
		_ = x.control.SetReadDeadline(time.Now().Add(x.opts.MaxWait))
	}
	return err
}

// releaseMemory releases everything that the request has reserved so far.
func (x *exchange) releaseMemory() {
	x.memory.Leave()
	x.write.release()
}

// call invokes a unary method with a request that this package has built.
func (x *exchange) call(method string, request proto.Message) (proto.Message, error) {
	if err := x.memory.Received(request); err != nil {
		return nil, err
	}
	return x.invoke(method, copyRequest(request))
}

// invoke invokes a unary method. The callback `fill` reserves the memory for the request message,
// and then populates it.
func (x *exchange) invoke(method string, fill func(proto.Message) error) (proto.Message, error) {
	x.isWrite = writeMethods[method]
	c, ctx := x.calls[method], admission.With(x.r.Context(), x.memory)
	reply, err := c.handle(c.service, ctx, func(to any) error { return fill(to.(proto.Message)) }, x.opts.Unary)
	if err != nil {
		return nil, err
	}
	return reply.(proto.Message), nil
}
