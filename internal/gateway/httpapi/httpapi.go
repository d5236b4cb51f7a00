// Package httpapi serves the API almanac.v1 over HTTP/1.1. Programs make unary calls in Connect's
// protocol, and get the streams of other calls as JSON lines or as server-sent events. curl reads
// and writes keys, and gets the overview, at paths of their own. All reach the handlers that the
// services register, with the same admission, metrics and errors as gRPC. The package does not know
// what a call does, except for those on single keys.
package httpapi

import (
	"cmp"
	"context"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
)

// Options configure a Server.
type Options struct {
	// Node is this node's id, which answers about keys tell; 0 if it has none yet.
	Node base.NodeID
	// MemoryLimiter admits calls.
	MemoryLimiter *admission.MemoryLimiter
	// Status converts a fault into the status of a call. It leaves other errors unchanged.
	Status func(context.Context, error) error
	// Unary is called around the handlers.
	Unary grpc.UnaryServerInterceptor
	// Local says that only this machine reaches the server. The server then refuses requests that
	// name another host: a web page would make them if its own name began to point here.
	Local bool
	// Authenticates reports whether access control is enabled. Nil means that it is not.
	Authenticates func() bool
	// Streams is how many calls may answer with a stream at the same time. Each keeps a connection
	// for as long as it lasts, and other requests need some too.
	Streams int
	// RequestBytes and PayloadBytes are the limits that the services enforce for a request and for
	// an event's payload. The server does not keep a body that exceeds them. 0 means maxBody.
	RequestBytes, PayloadBytes int
	// MaxWait is how long a client may send nothing of its request, or take nothing of its answer.
	MaxWait time.Duration
}

// Server serves the registered services. It is safe for concurrent use once they are registered.
type Server struct {
	opts        Options
	calls       map[string]call   // unary methods, by path
	streams     map[string]stream // the other methods, by path
	crossOrigin *http.CrossOriginProtection

	openStreams atomic.Int64 // streams that answer calls

	inFlight       sync.RWMutex    // requests hold it for reading; Stop keeps it for good
	stopCtx        context.Context // ends when Stop has waited long enough
	cancelRequests context.CancelFunc
}

type call struct {
	service any
	handle  grpc.MethodHandler
}

type stream struct {
	service       any
	handle        grpc.StreamHandler
	clientStreams bool // the client sends a stream too
}

// New returns a server without services.
func New(o Options) *Server {
	o.RequestBytes, o.PayloadBytes = cmp.Or(o.RequestBytes, maxBody), cmp.Or(o.PayloadBytes, maxBody)
	s := &Server{
		opts:        o,
		calls:       make(map[string]call),
		streams:     make(map[string]stream),
		crossOrigin: http.NewCrossOriginProtection(),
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

// Stop refuses new requests and waits for those under way. When ctx ends, it cancels them. Call it
// once.
func (s *Server) Stop(ctx context.Context) {
	defer context.AfterFunc(ctx, s.cancelRequests)()
	s.inFlight.Lock()
}

// ServeHTTP implements http.Handler.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	x := &exchange{Server: s, r: r, w: w, control: http.NewResponseController(w)}
	serve, fail := x.connect, x.failConnect
	switch {
	case strings.HasPrefix(r.URL.Path, keysPath):
		serve, fail = x.keys, x.failJSON
	case strings.HasPrefix(r.URL.Path, topicsPath):
		serve, fail = x.topics, x.failJSON
	case r.URL.Path == loginPath:
		serve, fail = x.login, x.failJSON
	case r.URL.Path == overviewPath:
		serve, fail = x.overview, x.failJSON
	}
	w.Header().Set("X-Content-Type-Options", "nosniff") // no browser shows a value as a page
	if s.opts.Node != 0 {
		w.Header().Set("Almanac-Node", strconv.FormatUint(uint64(s.opts.Node), 10))
	}
	if err := x.admitAndServe(serve); err != nil {
		fail(err)
	}
	_ = x.control.SetWriteDeadline(time.Now().Add(s.opts.MaxWait)) // for what is still in buffers
}

// overviewPath is where curl gets what the dashboard shows first.
const overviewPath = "/v1/overview"

func (x *exchange) overview() error {
	if err := x.allow(http.MethodGet, http.MethodHead); err != nil {
		return err
	}
	reply, err := x.call(almanacv1.Cluster_Overview_FullMethodName, func(proto.Message) error { return nil })
	if err != nil {
		return err
	}
	line, err := marshalLine(reply)
	if err != nil {
		return fault.Wrap(fault.Internal, err, "the overview does not encode")
	}
	x.respond("application/json", http.StatusOK, line)
	return nil
}

// exchange is a request and its answer.
type exchange struct {
	*Server
	r           *http.Request
	w           http.ResponseWriter
	control     *http.ResponseController
	memory      *admission.Call
	streamType  string // of a stream, as a media type
	bodyStarted bool   // a part of the body was sent
}

// admitAndServe serves a request if it may be served now.
func (x *exchange) admitAndServe(serve func() error) error {
	if err := x.checkOriginAndHost(x.r); err != nil {
		return err
	}
	if !x.inFlight.TryRLock() {
		return fault.New(fault.Stopped, "this node serves no clients now")
	}
	defer x.inFlight.RUnlock()
	ctx, cancel := context.WithCancel(x.r.Context())
	defer cancel()
	defer context.AfterFunc(x.stopCtx, cancel)()
	var err error
	if x.memory, err = x.opts.MemoryLimiter.Enter(); err != nil {
		return err
	}
	defer x.memory.Leave()
	x.r = x.r.WithContext(auth.WithHeader(ctx, x.r.Header))
	_ = x.control.SetReadDeadline(time.Time{}) // a call may take longer than its request
	return serve()
}

// checkOriginAndHost rejects cross-site requests and DNS rebinding, by which a web page could make a
// browser on this machine call the API.
func (s *Server) checkOriginAndHost(r *http.Request) error {
	public := *r // as the browser sent it; a page cannot set this header in a cross-site request
	if forwarded, _, _ := strings.Cut(r.Header.Get("X-Forwarded-Host"), ","); forwarded != "" {
		public.Host = strings.TrimSpace(forwarded)
	}
	if err := s.crossOrigin.Check(&public); err != nil {
		return httpError{http.StatusForbidden,
			fault.Wrap(fault.Invalid, err, "a page of another site makes this request").
				WithRemedy(
					"call the API from a program, not from a page; a reverse proxy must pass on the Host header")}
	}
	host, _, err := net.SplitHostPort(r.Host)
	if err != nil {
		host = strings.Trim(r.Host, "[]")
	}
	switch {
	case !s.opts.Local || host == "localhost" || net.ParseIP(host) != nil:
		return nil
	case s.opts.Authenticates == nil || !s.opts.Authenticates():
		return httpError{http.StatusForbidden,
			fault.New(fault.Invalid, "the request is for the host %q, and only this machine reaches the node", host).
				WithRemedy(
					"use localhost or an address in the URL; behind a reverse proxy, run `almanac access on` first")}
	case r.URL.Path == loginPath || auth.Token(auth.WithHeader(r.Context(), r.Header)) != "":
		return nil // a reverse proxy has passed on the Host header; a rebinding page has no valid token
	}
	return fault.New(fault.Unauthenticated, "a request for the host %q requires a token", host).
		WithRemedy("log in, or send the header Authorization: Bearer TOKEN")
}

// call makes a unary call. fill fills in the request.
func (x *exchange) call(method string, fill func(proto.Message) error) (proto.Message, error) {
	c, ctx := x.calls[method], admission.With(x.r.Context(), x.memory)
	reply, err := c.handle(c.service, ctx, func(to any) error {
		m := to.(proto.Message)
		if err := fill(m); err != nil {
			return err
		}
		return x.memory.Received(m)
	}, x.opts.Unary)
	if err != nil {
		return nil, err
	}
	return reply.(proto.Message), nil
}
