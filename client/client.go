// Package client is Almanac's Go client. It reads and writes keys, publishes and receives
// events, and shows the state of the cluster.
//
// Many goroutines may use a Client and everything that it returns at once. Every error is an
// *Error. The caller may reuse a slice once the function that received it has returned, except with
// [Publisher.Publish], and owns the slices in every result.
//
// The client repeats calls after every failure that may pass, through another node if need be. A
// write takes effect once, even if a node died with its answer: each write has a name, by which
// the cluster finds an earlier attempt. Changes of topics and of the cluster have none, so the
// client repeats them only if it is certain that nothing was done. It waits longer before each
// attempt.
//
// Any node answers any call. A client that lives for a moment learns which node orders which keys
// and events, and sends calls about them there, if it can connect to that node. It spreads reads of
// a chain's keys over all its nodes. If a node does not answer a read within a quarter of a second,
// the client also asks a second one. It goes around nodes that stay silent. If the caller's time
// ran out, errors.Is(err, context.DeadlineExceeded) is true, no matter where that was noticed
// first.
package client

import (
	"context"
	"errors"
	"fmt"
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
)

// DefaultEndpoint is the default client address of a node.
const DefaultEndpoint = "127.0.0.1:7400"

const (
	defaultTimeout   = 30 * time.Second
	defaultRetryFor  = 10 * time.Second
	maxReceiveBytes  = 64 << 20
	maxHintedServers = 256 // addresses learned from hints, beyond the endpoints
)

// Options says how to reach a cluster.
type Options struct {
	// Endpoints are client addresses of some nodes, in any order: host:port, or just host for port
	// 7400. An http:// in front and a slash at the end are ignored. Without endpoints the client
	// uses DefaultEndpoint. The client connects to them directly, whatever variables such as
	// HTTPS_PROXY say. To go through a proxy, set grpc.WithContextDialer in DialOptions.
	Endpoints []string
	// Timeout limits a call whose context has no deadline. 0 means 30 s, and a negative value
	// means no limit. It does not apply to subscriptions.
	Timeout time.Duration
	// RetryFor limits how long the client repeats a call. 0 means 10 s, and a negative value
	// turns retries off. For the calls of [Client.Update], 0 means until the context ends.
	RetryFor time.Duration
	// ConnectFor limits how long a call looks for a node that answers. 0 means the same as
	// RetryFor, or 10 s if retries are off.
	ConnectFor time.Duration
	// Trying, if set, tells the program that a call has found no node for half a second, and
	// which addresses it tries. The client calls it once each time that it loses all nodes. It
	// must not block.
	Trying func(addresses []string)
	// Certs is a directory with certificates, for nodes that encrypt: ca.crt, with the CA of the
	// cluster, and tls.crt and tls.key, which prove who the program is. "almanac cert user" makes
	// them.
	Certs string
	// Token proves who makes the calls: see CreateToken in the API. The client sends it only over
	// TLS or to nodes on this machine, unless Insecure is set.
	Token string
	// User and Password prove who makes the calls, in place of Token. The client logs in, and does
	// so again before the login ends.
	User, Password string
	// Insecure lets the client send Token or Password over connections that others may read.
	Insecure bool
	// DialOptions are used for every connection, after the client's own.
	DialOptions []grpc.DialOption

	pause func(attempt int) time.Duration // replaced by tests
	auth  *authenticator
}

// Client talks to one cluster. Close it after use.
type Client struct {
	KV          *KV
	Events      *Events
	Cluster     *Cluster
	Keyspaces   *Keyspaces
	Groups      *Groups
	DeadLetters *DeadLetters
	Access      *Access
	Backups     *Backups

	opts        Options
	explicit    retryLimits
	requests    *requestIDs
	routes      routes
	partitioner partitioner
	ctx         context.Context // ends with the client
	end         context.CancelFunc
	following   sync.Once
	used        atomic.Pointer[server]
	hedging     atomic.Bool // whether a read is asking a second server now

	mu        sync.Mutex
	endpoints []*server          // from Options
	nodes     []*server          // of the cluster, once the client follows the routes
	servers   map[string]*server // by address, including addresses learned from hints
	closed    bool
}

// Open returns a client. It does not connect yet, so nodes may start later.
func Open(ctx context.Context, opts Options) (*Client, error) {
	if err := ctx.Err(); err != nil {
		return nil, fromContext(err)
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
		opts.pause = jitteredPause
	}
	opts.auth = &authenticator{token: opts.Token, user: opts.User, password: opts.Password}
	c := &Client{opts: opts, explicit: chosen, requests: newRequestIDs(), servers: make(map[string]*server)}
	c.ctx, c.end = context.WithCancel(context.Background())
	c.KV, c.Events, c.Cluster, c.Keyspaces = &KV{c: c}, &Events{c: c}, &Cluster{c: c}, &Keyspaces{c: c}
	c.Groups, c.DeadLetters = &Groups{c: c}, &DeadLetters{c: c}
	c.Access, c.Backups = &Access{c: c}, &Backups{c: c}
	for _, endpoint := range opts.Endpoints {
		address, bad := parseEndpoint(endpoint)
		if bad == nil && opts.Certs == "" && encrypted(endpoint) {
			bad = &Error{
				Reason:  ReasonInvalid,
				Message: fmt.Sprintf("endpoint %q asks for encryption, and no certificates are given", endpoint),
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

// Close closes all connections. Calls in flight fail, and the outcome of writes among them is
// unknown. Close subscriptions first.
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

// server returns the server at an address, and creates it if it is new.
func (c *Client) server(address string) (*server, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.closed {
		return nil, errClosed("the client")
	}
	if s := c.servers[address]; s != nil {
		return s, nil
	}
	if c.opts.Token+c.opts.User != "" && c.opts.Certs == "" && !c.opts.Insecure && !local(address) {
		return nil, &Error{Reason: ReasonInvalid, Message: "the token would travel to " + address + " in clear text",
			Remedy: "encrypt it with Options.Certs (--certs), or allow it with Options.Insecure (--insecure)"}
	}
	s, err := newServer(address, c.requests, c.opts)
	if err == nil {
		c.servers[address] = s
	}
	return s, err
}

// hinted returns the server that the error names as the leader, or nil.
func (c *Client) hinted(e *Error) *server {
	if e.Reason != ReasonNotLeader || e.leader == "" {
		return nil
	}
	c.mu.Lock()
	full := c.servers[e.leader] == nil && len(c.servers) >= len(c.endpoints)+maxHintedServers
	c.mu.Unlock()
	if full {
		return nil
	}
	s, err := c.server(e.leader)
	if err != nil {
		return nil
	}
	return s
}

// current returns the server in use for calls that no route leads elsewhere.
func (c *Client) current() *server { return c.used.Load() }

// failOver makes later calls go elsewhere: around s, and to the next server if s is still the one in
// use.
func (c *Client) failOver(s *server) {
	s.avoid()
	if next := c.candidates(s); len(next) > 1 {
		c.used.CompareAndSwap(s, next[1])
	}
}

// candidates returns first and then the other servers that the client may ask: the endpoints and the
// nodes that it has learned of, beginning after first.
func (c *Client) candidates(first *server) []*server {
	c.mu.Lock()
	all := append(c.endpoints[:len(c.endpoints):len(c.endpoints)], c.nodes...)
	c.mu.Unlock()
	list, begin := []*server{first}, slices.Index(all, first)+1
	for i := range all {
		if s := all[(begin+i)%len(all)]; !slices.Contains(list, s) {
			list = append(list, s)
		}
	}
	return list
}

// server is one node as the client sees it: a connection, and the stream that KV calls
// share.
type server struct {
	address  string
	conn     *grpc.ClientConn
	requests *requestIDs
	lastDial atomic.Pointer[dialResult] // nil before the first attempt, or if DialOptions replace our dialer
	// the status with which something at the address answers over HTTP/1; 0: nothing does
	http  atomic.Int32
	certs string // Options.Certs
	auth  *authenticator

	load       readLoad
	avoidUntil atomic.Int64 // no route leads here before; nanoseconds since 1970

	opening sync.Mutex          // held while mux is replaced
	mux     atomic.Pointer[mux] // if nil or broken, the next call opens a new one
}

func newServer(address string, requests *requestIDs, opts Options) (*server, error) {
	s := &server{address: address, requests: requests, certs: opts.Certs, auth: opts.auth}
	options := append([]grpc.DialOption{
		grpc.WithContextDialer(s.dial),
		grpc.WithTransportCredentials(s.credentials()),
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
				ctx, err := opts.auth.attachToken(ctx, method, conn)
				if err != nil {
					return err
				}
				return opts.auth.observe(method, call(withRecvLimit(ctx, o), method, r, reply, conn, o...))
			}),
		grpc.WithChainStreamInterceptor(
			func(
				ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
				o ...grpc.CallOption,
			) (grpc.ClientStream, error) {
				ctx, err := opts.auth.attachToken(ctx, method, conn)
				if err != nil {
					return nil, err
				}
				stream, err := open(withRecvLimit(ctx, o), d, conn, method, o...)
				if err != nil {
					return nil, err
				}
				return opts.auth.watch(method, stream), nil
			}),
		grpc.WithDisableServiceConfig(),
		grpc.WithDisableRetry(), // the client itself decides what to repeat
	}, opts.DialOptions...)
	conn, err := grpc.NewClient("passthrough:///"+address, options...)
	if err != nil {
		return nil, &Error{
			Reason: ReasonInvalid, Message: "cannot use endpoint \"" + address + "\": " + err.Error(), cause: err,
		}
	}
	s.conn = conn
	return s, nil
}

// credentials returns how connections to the server are encrypted: not, if the client has no
// certificates.
func (s *server) credentials() credentials.TransportCredentials {
	if s.certs == "" {
		return insecure.NewCredentials()
	}
	return tlsCredentials{s}
}

// withRecvLimit tells the server how large a message this client takes. The program may have changed that
// by DialOptions.
func withRecvLimit(ctx context.Context, options []grpc.CallOption) context.Context {
	for _, o := range slices.Backward(options) {
		if limit, ok := o.(grpc.MaxRecvMsgSizeCallOption); ok {
			return metadata.AppendToOutgoingContext(ctx, "almanac-max-receive-bytes", strconv.Itoa(limit.MaxRecvMsgSize))
		}
	}
	return ctx
}

func (s *server) close() error {
	s.opening.Lock()
	m := s.mux.Swap(nil)
	s.opening.Unlock()
	if m != nil {
		m.fail(errClosed("the client"))
	}
	if err := s.conn.Close(); err != nil {
		return fromStatus(err)
	}
	return nil
}
