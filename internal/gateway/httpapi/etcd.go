package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"log/slog"
	"net"
	"net/http"
	"path"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
)

// EtcdOptions configure an EtcdGateway.
type EtcdOptions struct {
	Options
	// Version is the version of etcd's API.
	Version string
	// KeyBytes is the maximum size of a key, which determines that of a request in a stream.
	KeyBytes int
	// Admission admits the streams, with the same limits as over gRPC.
	Admission *admission.Registrar
	// Metadata is added to the gRPC metadata of every call.
	Metadata metadata.MD
	// Health returns an error unless the node can serve a read.
	Health func(ctx context.Context, serializable bool) error
	// Rejection, if not nil, is the response to every request.
	Rejection error
	Logger    *slog.Logger
}

// EtcdGateway serves etcd's gRPC services as JSON, with the paths and formats of etcd's own JSON
// gateway. It is safe for concurrent use once all services are registered.
type EtcdGateway struct {
	opts    EtcdOptions
	server  *Server
	http    *http.Server
	methods map[string]string // the full names of gRPC methods, by path
}

// NewEtcdGateway returns a gateway that has no services yet.
func NewEtcdGateway(o EtcdOptions) *EtcdGateway {
	g := &EtcdGateway{opts: o, server: New(o.Options), methods: make(map[string]string)}
	g.http = &http.Server{
		Handler: g,
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			return peer.NewContext(ctx, &peer.Peer{Addr: c.RemoteAddr()}) // it has the client's certificate
		},
		ReadHeaderTimeout: 5 * time.Second,
		ReadTimeout:       10 * time.Second,
		IdleTimeout:       11 * time.Minute, // A load balancer must close first, as on the HTTP port.
		MaxHeaderBytes:    16 << 10,
		ErrorLog:          slog.NewLogLogger(o.Logger.Handler(), slog.LevelDebug),
		Protocols:         new(http.Protocols),
		// Like gRPC's, a connection must not buffer much more than its streams account for.
		HTTP2: &http.HTTP2Config{MaxReadFrameSize: 16 << 10, MaxReceiveBufferPerConnection: 128 << 10},
	}
	g.http.Protocols.SetHTTP1(true)
	g.http.Protocols.SetUnencryptedHTTP2(true) // the port has already terminated TLS
	return g
}

// RegisterService implements grpc.ServiceRegistrar. The service's descriptor specifies the paths.
func (g *EtcdGateway) RegisterService(d *grpc.ServiceDesc, service any) {
	g.server.RegisterService(d, service)
	descriptor, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(d.ServiceName))
	methods := descriptor.(protoreflect.ServiceDescriptor).Methods()
	for i := range methods.Len() {
		m := methods.Get(i)
		rule := proto.GetExtension(m.Options(), annotations.E_Http).(*annotations.HttpRule)
		for _, r := range append([]*annotations.HttpRule{rule}, rule.GetAdditionalBindings()...) {
			if rest, ok := strings.CutPrefix(r.GetPost(), "/v3/"); ok {
				name := "/" + d.ServiceName + "/" + string(m.Name())
				g.methods["/v3/"+rest], g.methods["/v3beta/"+rest] = name, name
			}
		}
	}
}

// Serve accepts connections until Stop is called.
func (g *EtcdGateway) Serve(l net.Listener) { _ = g.http.Serve(l) }

// Stop waits for the requests in flight until ctx is done, and closes all connections.
func (g *EtcdGateway) Stop(ctx context.Context) {
	_ = g.http.Shutdown(ctx)
	_ = g.http.Close()
	g.server.Stop(ctx)
}

// ServeHTTP implements http.Handler.
func (g *EtcdGateway) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodHead && r.URL.Path == "/" {
		// Almanac's client sends this after a failed connection. If it got a response, it would
		// conclude that the address is the HTTP port, and would stop retrying.
		if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
			_ = conn.Close()
			return
		}
	}
	md := metadata.Join(etcdMetadata(r.Header), g.opts.Metadata)
	r = r.WithContext(metadata.NewIncomingContext(r.Context(), md))
	x := &exchange{Server: g.server, r: r, w: w, control: http.NewResponseController(w)}
	method := g.methods[path.Clean(r.URL.Path)]
	serve, fail := func() error { return g.call(x, method) }, x.failEtcd
	switch {
	case g.opts.Rejection != nil:
		serve = func() error { return g.opts.Rejection }
	case r.URL.Path == "/version":
		serve = func() error { return g.version(x) }
	case r.URL.Path == "/health":
		serve = func() error { return g.health(x) }
	}
	x.public = method == "" || method == "/etcdserverpb.Auth/Authenticate"
	x.run(serve, fail)
}

// etcdMetadata returns the gRPC metadata of a request. It ignores the dashboard's session cookie,
// which browsers send to every port of a host.
func etcdMetadata(h http.Header) metadata.MD {
	md := metadata.MD{}
	for name, values := range h {
		key, ok := strings.CutPrefix(name, "Grpc-Metadata-")
		if ok || name == "Authorization" || name == "Almanac-Keyspace" || name == "Traceparent" {
			md.Append(key, values...)
		}
	}
	return md
}

func (g *EtcdGateway) version(x *exchange) error {
	if err := x.allow(http.MethodGet, http.MethodHead); err != nil {
		return err
	}
	x.respondJSON(http.StatusOK, struct {
		Server  string `json:"etcdserver"`
		Cluster string `json:"etcdcluster"`
	}{g.opts.Version, g.opts.Version})
	return nil
}

func (g *EtcdGateway) health(x *exchange) error {
	if err := x.allow(http.MethodGet, http.MethodHead); err != nil {
		return err
	}
	if err := g.opts.Health(x.r.Context(), x.r.URL.Query().Get("serializable") == "true"); err != nil {
		// The text names no addresses or ranges, because the caller has not authenticated.
		x.respondJSON(http.StatusServiceUnavailable,
			map[string]string{"health": "false", "reason": "a read has failed: " + fault.As(err).Kind.String()})
		return nil
	}
	x.respondJSON(http.StatusOK, map[string]string{"health": "true"})
	return nil
}

// etcdWaits are the methods that occupy their connections while they wait for the holder of a lock.
// Options.Streams limits them, so that the holder can still connect and unlock.
var etcdWaits = map[string]bool{
	"/v3lockpb.Lock/Lock":             true,
	"/v3electionpb.Election/Campaign": true,
	"/v3electionpb.Election/Observe":  true,
}

func (g *EtcdGateway) call(x *exchange, method string) error {
	if method == "" {
		return status.Errorf(codes.NotFound,
			"the path %q is not part of etcd's JSON gateway; Almanac's metrics and its own HTTP API are "+
				"on the node's --http address", x.r.URL.Path)
	}
	if x.r.Method != http.MethodPost {
		x.w.Header().Set("Allow", http.MethodPost)
		return status.Errorf(codes.Unimplemented, "the method %s is not allowed for this path; use POST", x.r.Method)
	}
	if e := x.r.Header.Get("Content-Encoding"); e != "" && e != "identity" {
		return fault.New(fault.Invalid, "the content encoding %q is not supported", e).
			WithRemedy("send the body uncompressed")
	}
	if etcdWaits[method] {
		release, err := x.acquireSlot(&x.openStreams, x.opts.Streams, "for locks and elections")
		if err != nil {
			return err
		}
		defer release()
	}
	if s, ok := x.streams[method]; ok {
		return g.stream(x, method, s)
	}
	reply, err := x.invoke(method, x.receiveEtcd)
	if err != nil {
		return err
	}
	body, err := marshalEtcd("", reply, "")
	if err == nil {
		x.respond("application/json", http.StatusOK, body)
	}
	return err
}

// receiveEtcd decodes a body that is a single request. An empty body is an empty request.
func (x *exchange) receiveEtcd(to proto.Message) error {
	body, err := x.etcdBody()
	if err != nil || len(body) == 0 {
		return err
	}
	if err := x.memory.AdmitJSON(body, nil); err != nil {
		return err
	}
	return unmarshalEtcd(body, to)
}

// etcdBody reads a whole body, without surrounding white space.
func (x *exchange) etcdBody() ([]byte, error) {
	// The limit leaves room for base64 and for field names.
	body, err := x.bodyUpTo(int64(2*x.opts.RequestBytes+chunkBytes), func() error {
		return fault.New(fault.TooLarge, "the request is above the limit of %d bytes", x.opts.RequestBytes)
	})
	return bytes.TrimSpace(body), err
}

func unmarshalEtcd(b []byte, to proto.Message) error {
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(b, to); err != nil {
		return invalidBody(string(to.ProtoReflect().Descriptor().Name()), err).
			WithRemedy("send one JSON object, with keys and values in base64; " + plainUTF8)
	}
	return nil
}

// marshalEtcd encodes a message between a prefix and a suffix. It removes the spaces that protojson
// inserts at random, because scripts search responses for literal text.
func marshalEtcd(prefix string, m proto.Message, suffix string) ([]byte, error) {
	spaced, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)
	b := bytes.NewBuffer(append(make([]byte, 0, len(prefix)+len(spaced)+len(suffix)), prefix...))
	if err == nil {
		err = json.Compact(b, spaced)
	}
	if err != nil {
		return nil, fault.Wrap(fault.Internal, err, "the call succeeded, but its response cannot be encoded")
	}
	return append(b.Bytes(), suffix...), nil
}

// failEtcd responds with an error. Older clients read the field `error`, and newer ones `message`.
func (x *exchange) failEtcd(err error) {
	x.r = x.r.WithContext(context.WithoutCancel(x.r.Context())) // the exchange has cancelled it by now
	s, code := x.statusOf(err)
	x.respondJSON(code.http, struct {
		Error   string     `json:"error"`
		Code    codes.Code `json:"code"`
		Message string     `json:"message"`
	}{s.Message(), s.Code(), s.Message()})
}

// respondJSON sends a value that consists of strings and numbers, so that its encoding cannot fail.
func (x *exchange) respondJSON(status int, v any) {
	body, _ := json.Marshal(v)
	x.respond("application/json", status, body)
}
