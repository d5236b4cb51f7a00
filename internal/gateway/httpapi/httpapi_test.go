package httpapi

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
)

// store is a KV service with the keys of a map. Its revisions count writes.
type store struct {
	almanacv1.UnimplementedKVServer
	mu       sync.Mutex
	values   map[string]string
	revision uint64
	last     proto.Message // request
	wait     func(context.Context) error
}

func (s *store) asked(ctx context.Context, m proto.Message) error {
	if s.wait != nil {
		if err := s.wait(ctx); err != nil {
			return err
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last = m
	return nil
}

func (s *store) Get(ctx context.Context, r *almanacv1.GetRequest) (*almanacv1.GetResponse, error) {
	if err := s.asked(ctx, r); err != nil {
		return nil, err
	}
	v, ok := s.values[string(r.GetKey())]
	if !ok {
		return &almanacv1.GetResponse{Revision: s.revision}, nil
	}
	return &almanacv1.GetResponse{
		Revision: s.revision + 1, Kv: &almanacv1.KeyValue{Key: r.GetKey(), Value: []byte(v), ModRevision: s.revision},
	}, nil
}

func (s *store) Put(ctx context.Context, r *almanacv1.PutRequest) (*almanacv1.PutResponse, error) {
	if err := s.asked(ctx, r); err != nil {
		return nil, err
	}
	if _, ok := s.values[string(r.GetKey())]; ok && r.GetIfAbsent() {
		return nil, toStatus(ctx, fault.New(fault.CompareFailed, "the key exists").WithRemedy("think"))
	}
	s.values[string(r.GetKey())] = string(r.GetValue())
	s.revision++
	return &almanacv1.PutResponse{Revision: s.revision}, nil
}

func (s *store) Txn(ctx context.Context, r *almanacv1.TxnRequest) (*almanacv1.TxnResponse, error) {
	if err := s.asked(ctx, r); err != nil {
		return nil, err
	}
	return &almanacv1.TxnResponse{Revision: 9, Succeeded: len(r.GetCompares()) == 0}, nil
}

// Scan sends the keys a, b and so on, two at a time. After z it fails.
func (s *store) Scan(r *almanacv1.ScanRequest, to grpc.ServerStreamingServer[almanacv1.ScanResponse]) error {
	if err := s.asked(to.Context(), r); err != nil {
		return err
	}
	if err := to.Send(&almanacv1.ScanResponse{Revision: 7}); err != nil || r.Keyspace == "empty" {
		return err
	}
	for c := byte('a'); c < 'z'; c += 2 {
		b, _ := proto.Marshal(&almanacv1.ScanResponse{
			Kvs: []*almanacv1.KeyValue{{Key: []byte{c}, ModRevision: 5}, {Key: []byte{c + 1}, Value: []byte{0xff}}},
		})
		part := &almanacv1.ScanResponse{Revision: 7}
		part.ProtoReflect().SetUnknown(b)
		if err := to.Send(part); err != nil {
			return toStatus(to.Context(), err)
		}
	}
	return toStatus(to.Context(), fault.New(fault.Unavailable, "no quorum"))
}

// toStatus converts faults as the API's services do.
func toStatus(_ context.Context, err error) error {
	if _, ok := status.FromError(err); ok {
		return err
	}
	f := fault.As(err)
	code := map[fault.Kind]codes.Code{
		fault.Invalid: codes.InvalidArgument, fault.NotFound: codes.NotFound,
		fault.CompareFailed: codes.FailedPrecondition,
		fault.TooLarge:      codes.ResourceExhausted, fault.Busy: codes.ResourceExhausted,
		fault.Unimplemented: codes.Unimplemented,
		fault.Unavailable:   codes.Unavailable, fault.Stopped: codes.Unavailable, fault.Cancelled: codes.Canceled,
	}[f.Kind]
	s, _ := status.New(code, f.Error()).WithDetails(&almanacv1.ErrorDetail{Reason: f.Kind.String(), Remedy: f.Remedy})
	return s.Err()
}

// newServer returns a server of s that accepts requests for any host.
func newServer(s *store, o Options) *Server {
	if s.values == nil {
		s.values = make(map[string]string)
	}
	o.Status, o.MaxWait = toStatus, max(o.MaxWait, time.Minute)
	o.Unary = func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		return handle(ctx, req)
	}
	if o.MemoryLimiter == nil {
		o.MemoryLimiter = &admission.MemoryLimiter{}
	}
	server := New(o)
	almanacv1.RegisterKVServer(server, s)
	return server
}

// answer is the answer to a request.
type answer struct {
	*http.Response
	body string
}

// do sends a request; headers are like "Name: value".
func do(t *testing.T, s http.Handler, method, target, body string, headers ...string) answer {
	t.Helper()
	r := httptest.NewRequest(method, target, strings.NewReader(body))
	for _, h := range headers {
		name, value, _ := strings.Cut(h, ": ")
		r.Header.Set(name, value)
		if name == "Host" {
			r.Host = value
		}
	}
	w := httptest.NewRecorder()
	s.ServeHTTP(w, r)
	return answer{w.Result(), w.Body.String()}
}

// wants checks the status of an answer and a part of its body.
func (a answer) wants(t *testing.T, status int, says string) {
	t.Helper()
	if a.StatusCode != status || !strings.Contains(a.body, says) {
		t.Errorf("%d %s, want %d %s", a.StatusCode, a.body, status, says)
	}
}

type cluster struct {
	almanacv1.UnimplementedClusterServer
}

func (cluster) Overview(context.Context, *almanacv1.OverviewRequest) (*almanacv1.OverviewResponse, error) {
	return &almanacv1.OverviewResponse{TopicsTotal: 3}, nil
}

func TestOverviewForCurl(t *testing.T) {
	s := newServer(&store{}, Options{})
	almanacv1.RegisterClusterServer(s, cluster{})
	do(t, s, "GET", "/v1/overview", "").wants(t, 200, `{"topicsTotal":3}`+"\n")
	do(t, s, "PUT", "/v1/overview", "").wants(t, 405, "use GET, HEAD")
}

func TestCrossSiteRequestsAreRejected(t *testing.T) {
	for _, tt := range []struct {
		name    string
		local   bool
		method  string
		headers []string
		status  int
	}{
		{"a program", true, "PUT", []string{"Host: 127.0.0.1:7402"}, 204},
		{"a program, IPv6", true, "PUT", []string{"Host: [::1]:7402"}, 204},
		{"a program, IPv6 without a port", true, "PUT", []string{"Host: [::1]"}, 204},
		{"a program, by name", true, "PUT", []string{"Host: localhost"}, 204},
		{"a name that points to this machine", true, "GET", []string{"Host: evil.example:7402"}, 403},
		{"a node's name in a network", false, "PUT", []string{"Host: node-1:7402"}, 204},
		{"a page of another site", true, "PUT", []string{"Host: localhost", "Sec-Fetch-Site: cross-site"}, 403},
		{"a page of another site, in an old browser", false, "PUT",
			[]string{"Host: node-1", "Origin: https://evil.example"}, 403},
		{"a page of this site", true, "PUT", []string{"Host: localhost:7402", "Origin: http://localhost:7402"}, 204},
	} {
		s := newServer(&store{values: map[string]string{"k": "v"}}, Options{Local: tt.local})
		if a := do(t, s, tt.method, "/v1/kv/default/k", "v", tt.headers...); a.StatusCode != tt.status {
			t.Errorf("%s: %d %s, want %d", tt.name, a.StatusCode, a.body, tt.status)
		}
	}
}

// A request that is in flight when the server stops gets its response, and later requests are
// rejected.
func TestStopWaits(t *testing.T) {
	began, end := make(chan struct{}), make(chan struct{})
	s := newServer(&store{values: map[string]string{"k": "v"}, wait: func(context.Context) error {
		close(began)
		<-end
		return nil
	}}, Options{})
	var work sync.WaitGroup
	work.Go(func() { do(t, s, "GET", "/v1/kv/default/k", "").wants(t, 200, "v") })
	<-began
	stopped := make(chan struct{})
	go func() {
		s.Stop(t.Context())
		close(stopped)
	}()
	for s.inFlight.TryRLock() { // until Stop waits
		s.inFlight.RUnlock()
	}
	refused := do(t, s, "GET", "/v1/kv/default/k", "")
	refused.wants(t, 503, "is not accepting client requests")
	if refused.Header.Get("Connection") != "close" {
		t.Error("a load balancer would send the retry to the same node")
	}
	select {
	case <-stopped:
		t.Error("Stop did not wait")
	default:
	}
	close(end)
	<-stopped
	work.Wait()
}

// Stop waits only until its context is done.
func TestStopCancels(t *testing.T) {
	began := make(chan struct{})
	s := newServer(&store{wait: func(ctx context.Context) error {
		close(began)
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}}, Options{})
	var work sync.WaitGroup
	work.Go(func() { do(t, s, "GET", "/v1/kv/default/k", "").wants(t, 499, "canceled") })
	<-began
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	s.Stop(ctx)
	work.Wait()
}

// A body counts against the memory budget as it arrives, and its memory is released with the
// response.
func TestBodiesCountAgainstMemoryBudget(t *testing.T) {
	intake := &admission.MemoryLimiter{Bytes: admission.NewPool(1 << 20)}
	s := newServer(&store{}, Options{MemoryLimiter: intake})
	do(t, s, "PUT", "/v1/kv/default/k", strings.Repeat("v", 100<<10)).wants(t, 204, "")
	do(t, s, "PUT", "/v1/kv/default/k", strings.Repeat("v", 1<<20)).wants(t, 413, "--memory")
	if used := intake.Bytes.Used(); used != 0 {
		t.Errorf("%d bytes are still taken", used)
	}
	intake.Bytes.Hold(1 << 20)
	do(t, s, "GET", "/v1/kv/default/k", "").wants(t, 429, "busy")
	r := httptest.NewRequest("PUT", "/v1/kv/default/k", io.LimitReader(zeros{}, maxBody+1)) // of unknown length
	w := httptest.NewRecorder()
	newServer(&store{}, Options{}).ServeHTTP(w, r)
	answer{w.Result(), w.Body.String()}.wants(t, 413, "35651584")
}

type zeros struct{}

func (zeros) Read(b []byte) (int, error) { clear(b); return len(b), nil }

// connection is an answer whose connection has deadlines, as an HTTP server sets them.
type connection struct {
	*httptest.ResponseRecorder
	read, write time.Time
}

func (c *connection) SetReadDeadline(t time.Time) error  { c.read = t; return nil }
func (c *connection) SetWriteDeadline(t time.Time) error { c.write = t; return nil }

// A call may take longer than the HTTP server's read and write timeouts. The server must neither
// cancel it nor truncate its response.
func TestCallsMayOutlastServerTimeouts(t *testing.T) {
	for _, method := range []string{"GET", "PUT", "DELETE"} {
		early := time.Now()
		c := &connection{httptest.NewRecorder(), early, early}
		s := newServer(&store{values: map[string]string{"k": "v"}, wait: func(context.Context) error {
			if !c.read.IsZero() {
				t.Errorf("%s: the call must end by %v", method, c.read)
			}
			return nil
		}}, Options{})
		s.ServeHTTP(c, httptest.NewRequest(method, "/v1/kv/default/k", strings.NewReader("v")))
		if c.Code >= 300 || !c.write.After(early) {
			t.Errorf("%s: status %d, and the answer must be sent by %v", method, c.Code, c.write)
		}
	}
}

// The server disconnects a client that stalls in the middle of its request or does not read its
// response.
func TestStalledClientsAreDisconnected(t *testing.T) {
	ended := make(chan struct{}, 2)
	kv := &store{values: map[string]string{"k": strings.Repeat("v", 30<<20)}}
	s := newServer(kv, Options{})
	s.opts.MaxWait = 50 * time.Millisecond
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		s.ServeHTTP(w, r)
		ended <- struct{}{}
	}))
	defer server.Close()
	for _, request := range []string{
		"PUT /v1/kv/default/k HTTP/1.1\r\nHost: x\r\nContent-Length: 100\r\n\r\nhalf",
		"GET /v1/kv/default/k HTTP/1.1\r\nHost: x\r\n\r\n",
	} {
		c, err := net.Dial("tcp", server.Listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if _, err := io.Copy(c, bytes.NewBufferString(request)); err != nil {
			t.Fatal(err)
		}
		<-ended
	}
}
