// Package client is the Go client for Almanac. It runs background jobs, reads and writes keys, runs
// transactions, publishes and consumes events, and administers the cluster.
//
// # Tasks
//
// A kind of job is one declaration, which producers and workers share:
//
//	var mail = client.NewQueue("mail", client.QueueOptions{})
//	var welcome = client.NewTask[int, string](mail, "welcome", client.TaskOptions{Attempts: 10})
//
//	handle, err := welcome.Enqueue(ctx, c, 17)
//	err = c.Serve(ctx, client.ServeOptions{Concurrency: 20}, welcome.Handler(sendWelcome))
//
// A handler becomes a durable workflow with [Step], [Sleep] and [WaitFor]. To deliver each event to
// several groups, use [Events.Publish] and [Events.Work].
//
// # Conventions
//
// A Client and its services are safe for concurrent use by multiple goroutines. A failed call to
// the cluster returns an *Error. The caller owns the slices in every result, and may reuse a slice
// argument once the call has returned. The exceptions are [Publisher.Publish] and [Task.Using].
//
// # Retries
//
// The client retries calls after transient failures, with exponential backoff and jitter, and fails
// over to another node if necessary. Retries of writes are idempotent: each write carries a request
// ID, by which the cluster detects an earlier attempt. A write therefore takes effect at most once,
// even if a node crashes before it responds. Administrative changes, such as those to topics or to
// the cluster, have no request ID. The client retries them only if it is certain that the failed
// attempt had no effect. If a write may or may not have taken effect, its error has
// [ReasonUnknownOutcome].
//
// If the caller's deadline expires, errors.Is(err, context.DeadlineExceeded) is true, whether the
// client, gRPC or a server noticed the expiry first.
//
// # Routing
//
// Any node accepts any call. Shortly after its first call, the client fetches the routing table,
// and from then on sends each call directly to the leader of its range, if it can connect to that
// node. With chain replication, it balances reads over all nodes of the chain.
//
// Reads are hedged: if a node does not respond within 250 ms, the client also sends the read to a
// second node and uses the first response. It temporarily avoids nodes that are unresponsive.
package client

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/client/internal/mux"
	"github.com/almanacdb/almanac/client/internal/results"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// DefaultEndpoint is the default client address of a node.
const DefaultEndpoint = "127.0.0.1:7400"

const (
	defaultTimeout   = 30 * time.Second
	defaultRetryFor  = 10 * time.Second
	maxReceiveBytes  = 64 << 20
	maxHintedServers = 256 // how many leader addresses the client learns from errors, at most
)

// Options configures how a client connects to a cluster.
type Options struct {
	// Endpoints lists the client addresses of one or more nodes, in any order. Each address has the
	// form host:port, and the port defaults to 7400. A leading http:// and a trailing slash are
	// ignored. If the list is empty, the client uses DefaultEndpoint.
	//
	// The client connects directly, and ignores environment variables such as HTTPS_PROXY. To use a
	// proxy, set grpc.WithContextDialer in DialOptions.
	Endpoints []string
	// Timeout limits a call whose context has no deadline. 0 means 30 s, and a negative value
	// means no limit. It does not apply to subscriptions.
	Timeout time.Duration
	// RetryFor limits how long the client retries a call. A negative value disables retries. If it
	// is 0, the limit is 10 s, but calls inside [Client.Update] are retried until the context ends.
	RetryFor time.Duration
	// ConnectFor limits how long a call tries to connect to a node. If it is 0, the limit is
	// RetryFor, or 10 s if retries are disabled.
	ConnectFor time.Duration
	// Trying is an optional callback that reports connection trouble. The client calls it when it
	// has been unable to connect to any node for half a second, at most once per outage. It
	// receives the addresses that the client is dialing, and must not block.
	Trying func(addresses []string)
	// Warn receives each warning once, such as that a topic exists with other settings than those
	// requested. By default, the client writes them to Logger.
	// A step that a suspension has skipped is reported once per attempt.
	Warn func(message string)
	// Logger receives each failed attempt of a job, with its task, ID and step. If it is nil, the
	// client uses [slog.Default].
	Logger *slog.Logger
	// Certs is a directory with the certificates for TLS. It must contain the cluster's CA
	// certificate, ca.crt. For mutual TLS, it must also contain the client's certificate and key,
	// tls.crt and tls.key. The command "almanac cert user" creates these files.
	Certs string
	// Token is an API token that authenticates the calls: see [Access.CreateToken]. The client
	// sends the token only over TLS or to nodes on this machine. Insecure lifts that restriction.
	Token string
	// User and Password are an alternative to Token. The client logs in with them, and renews the
	// login before it expires.
	User, Password string
	// Insecure allows the client to send Token or Password over unencrypted connections.
	Insecure bool
	// DialOptions are extra gRPC options for every connection. They are applied after the client's
	// own options, and so can override those.
	DialOptions []grpc.DialOption

	pause func(attempt int) time.Duration // returns the backoff delay; tests replace it
	auth  *authenticator
}

// Client talks to one cluster. Close it after use.
type Client struct {
	KV          *KV
	Events      *Events
	Cluster     *Cluster
	Keyspaces   *Keyspaces
	Groups      *Groups
	Schedules   *Schedules
	DeadLetters *DeadLetters
	Jobs        *Jobs
	Records     *Records
	Access      *Access
	Backups     *Backups

	opts         Options
	explicit     retryLimits
	requests     *requestIDs
	routes       routes
	partitioner  partitioner
	results      *results.Poller
	ctx          context.Context // cancelled when the client is closed
	end          context.CancelFunc
	following    sync.Once
	used         atomic.Pointer[server]
	warned       sync.Map    // the causes of the warnings so far
	checkedTypes sync.Map    // the types that warnIfLossy has seen
	queues       sync.Map    // the names of the queues that Queue.ensure has handled
	hedging      atomic.Bool // set while a hedged read is in flight

	mu        sync.Mutex
	endpoints []*server          // the servers in Options.Endpoints
	nodes     []*server          // all nodes of the cluster, once the client has the routing table
	servers   map[string]*server // all servers by address, including leaders that were named in errors
	closed    bool
}

// Open returns a client. It does not connect yet, so nodes may start later.
func Open(ctx context.Context, opts Options) (*Client, error) {
	if err := ctx.Err(); err != nil {
		return nil, rpcerr.FromContext(err)
	}
	chosen := retryLimits{opts.RetryFor, opts.ConnectFor}
	opts.Endpoints, opts.DialOptions = slices.Clone(opts.Endpoints), slices.Clone(opts.DialOptions)
	if len(opts.Endpoints) == 0 {
		opts.Endpoints = []string{DefaultEndpoint}
	}
	if opts.Timeout == 0 {
		opts.Timeout = defaultTimeout
	}
	if opts.RetryFor == 0 {
		opts.RetryFor = defaultRetryFor
	}
	if opts.ConnectFor <= 0 {
		opts.ConnectFor = opts.RetryFor
	}
	if opts.ConnectFor <= 0 {
		opts.ConnectFor = defaultRetryFor
	}
	if opts.pause == nil {
		opts.pause = retry.Pause
	}
	opts.auth = &authenticator{token: opts.Token, user: opts.User, password: opts.Password}
	c := &Client{opts: opts, explicit: chosen, requests: newRequestIDs(), servers: make(map[string]*server)}
	c.ctx, c.end = context.WithCancel(context.Background())
	c.KV, c.Events, c.Cluster, c.Keyspaces = &KV{c: c}, &Events{c: c}, &Cluster{c: c}, &Keyspaces{c: c}
	c.Groups, c.DeadLetters, c.Schedules = &Groups{c: c}, &DeadLetters{c: c}, &Schedules{c: c}
	c.Jobs = &Jobs{c: c}
	c.Records = &Records{c: c}
	c.results = results.NewPoller(c.pollResults)
	c.Access, c.Backups = &Access{c: c}, &Backups{c: c}
	for _, endpoint := range opts.Endpoints {
		address, bad := parseEndpoint(endpoint)
		if bad == nil && opts.Certs == "" && encrypted(endpoint) {
			bad = &Error{
				Reason:  ReasonInvalid,
				Message: fmt.Sprintf("endpoint %q requires encryption, but no certificates are configured", endpoint),
				Remedy:  remedyCerts,
			}
		}
		if bad != nil {
			_ = c.Close()
			return nil, bad
		}
		s, err := c.server(address)
		if err != nil {
			_ = c.Close()
			return nil, err
		}
		c.endpoints = append(c.endpoints, s)
	}
	c.used.Store(c.endpoints[0])
	return c, nil
}

// Close closes all connections. Calls in flight fail, and writes in flight have an unknown outcome.
// The caller should close its subscriptions first.
func (c *Client) Close() error {
	c.end()
	c.mu.Lock()
	c.closed = true
	servers := c.servers
	c.servers = map[string]*server{}
	c.mu.Unlock()
	var errs []error
	for _, s := range servers {
		errs = append(errs, s.close())
	}
	return errors.Join(errs...)
}

// server returns the client's entry for the server at an address. It creates the entry if
// necessary.
func (c *Client) server(address string) (*server, error) { return c.serverNamed(address, address) }

// secondConnection returns another entry for a server, whose calls never wait behind deliveries.
func (c *Client) secondConnection(s *server) (*server, error) {
	return c.serverNamed("second "+s.address, s.address)
}

func (c *Client) serverNamed(name, address string) (*server, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, rpcerr.Closed("the client")
	}
	if s := c.servers[name]; s != nil {
		return s, nil
	}
	if c.opts.Token+c.opts.User != "" && c.opts.Certs == "" && !c.opts.Insecure && !local(address) {
		return nil, &Error{Reason: ReasonInvalid,
			Message: "the credentials would be sent to " + address + " in clear text",
			Remedy:  "enable TLS with Options.Certs (--certs), or allow clear text with Options.Insecure (--insecure)"}
	}
	s, err := newServer(address, c.requests, c.opts)
	if err == nil {
		c.servers[name] = s
	}
	return s, err
}

// hinted returns the server that the error names as the leader, or nil.
func (c *Client) hinted(e *Error) *server {
	leader := rpcerr.LeaderHint(e)
	if e.Reason != ReasonNotLeader || leader == "" {
		return nil
	}
	c.mu.Lock()
	full := c.servers[leader] == nil && len(c.servers) >= len(c.endpoints)+maxHintedServers
	c.mu.Unlock()
	if full {
		return nil
	}
	s, err := c.server(leader)
	if err != nil {
		return nil
	}
	return s
}

// current returns the default server. The client sends a call there unless routing selects another
// server.
func (c *Client) current() *server { return c.used.Load() }

// failOver makes later calls avoid the server s. If s is still the default server, the next server
// in round-robin order becomes the default.
func (c *Client) failOver(s *server) {
	s.avoid()
	c.reconnect(s)
	c.used.CompareAndSwap(s, c.after(s))
}

// after returns the server that follows s in round-robin order.
func (c *Client) after(s *server) *server {
	all := c.candidates(s)
	return all[1%len(all)]
}

// candidates returns all known servers in round-robin order, starting with the server `first`. The
// known servers are the configured endpoints and the discovered nodes.
func (c *Client) candidates(first *server) []*server {
	c.mu.Lock()
	known := slices.Concat(c.endpoints, c.nodes)
	c.mu.Unlock()
	// With a duplicate, the rotation would return to the first copy and never reach the later
	// servers.
	var all []*server
	for _, s := range known {
		if !slices.Contains(all, s) {
			all = append(all, s)
		}
	}
	list, begin := []*server{first}, slices.Index(all, first)+1
	for i := range all {
		if s := all[(begin+i)%len(all)]; s != first {
			list = append(list, s)
		}
	}
	return list
}

// server is the client's view of one node: a gRPC connection, and the stream that KV calls share.
type server struct {
	address     string
	reconnector reconnector
	conn        *grpc.ClientConn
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
	worked     atomic.Bool   // a connection has been ready
	proxied    atomic.Bool   // a response has come through an HTTP proxy
	level      atomic.Uint32 // the cluster's feature level, once checkLevel has needed it
	avoidUntil atomic.Int64  // routing skips this server until this time, in Unix nanoseconds

	opening sync.Mutex // held while mux is replaced
	// mux is the shared stream. If it is nil or broken, the next call opens a new stream.
	mux atomic.Pointer[mux.Mux]
}

func newServer(address string, requests *requestIDs, opts Options) (*server, error) {
	s := &server{address: address, requests: requests, certs: opts.Certs, auth: opts.auth}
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
				if e := s.checkLevel(ctx, r); e != nil {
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
		return nil, rpcerr.Wrap(err, &Error{
			Reason: ReasonInvalid, Message: "cannot use endpoint \"" + address + "\": " + err.Error(),
		})
	}
	s.conn = conn
	return s, nil
}

// credentials returns the transport credentials for the server: TLS if the client has certificates,
// and plaintext otherwise.
func (s *server) credentials() credentials.TransportCredentials {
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

func (s *server) close() error {
	s.opening.Lock()
	m := s.mux.Swap(nil)
	s.opening.Unlock()
	if m != nil {
		m.Fail(rpcerr.Closed("the client"))
	}
	if err := s.conn.Close(); err != nil {
		return rpcerr.FromStatus(err)
	}
	return nil
}
