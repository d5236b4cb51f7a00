// Package transport gets a call to a node of the cluster. It owns the connections with their TLS
// and logins, the routing table, request IDs, hedging, failover and the loops that admit and retry
// calls. It knows requests only as protobuf messages.
//
// A [Pool] has a [Server] for each address, and a [Call] holds the state of one call's attempts.
package transport

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/window"
)

// DefaultEndpoint is the default client address of a node.
const DefaultEndpoint = "127.0.0.1:" + defaultPort

const (
	defaultTimeout   = 30 * time.Second
	defaultRetryFor  = 10 * time.Second
	maxReceiveBytes  = 64 << 20
	maxHintedServers = 256 // how many leader addresses the client learns from errors, at most
)

// Options are those of client.Options that concern connections, and are documented there.
type Options struct {
	Endpoints   []string
	DialOptions []grpc.DialOption
	Trying      func(addresses []string)

	Timeout, RetryFor, ConnectFor time.Duration
	Pause                         func(n int) time.Duration // the delay before a retry; retry.Pause by default

	Certs, Token, User, Password string
	Insecure                     bool

	auth       *authenticator
	level      *atomic.Uint32 // see Server.level
	membership *membership
}

// Pool holds the connections to one cluster, and chooses among them.
type Pool struct {
	Options Options // with the defaults filled in

	explicit      retryLimits
	requests      *requestIDs
	routes        routes
	partitioner   partitioner
	ctx           context.Context // cancelled when the pool is closed
	end           context.CancelFunc
	following     sync.Once
	used          atomic.Pointer[Server]
	hedging       atomic.Bool  // set while a hedged read is in flight
	hedgeCredit   atomic.Int64 // see hedgeCost
	reads, writes *window.Window
	endpoints     []*Server // the servers in Options.Endpoints; constant after Open

	mu      sync.Mutex
	nodes   []*Server          // all nodes of the cluster, once the client has the routing table
	servers map[string]*Server // all servers by address, including leaders that were named in errors
	lanes   []int              // the number of subscriptions in each lane
	closed  bool
}

// Open checks the endpoints, but does not connect yet.
func Open(opts Options) (*Pool, error) {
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
	if opts.Pause == nil {
		opts.Pause = retry.Pause
	}
	opts.auth = &authenticator{token: opts.Token, user: opts.User, password: opts.Password}
	opts.level = new(atomic.Uint32)
	p := &Pool{Options: opts, explicit: chosen, requests: newRequestIDs(), servers: make(map[string]*Server)}
	p.Options.membership = &membership{pool: p}
	p.reads, p.writes = window.New(), window.New()
	p.hedgeCredit.Store(maxHedgeCredit)
	p.ctx, p.end = context.WithCancel(context.Background())
	for _, endpoint := range opts.Endpoints {
		address, bad := parseEndpoint(endpoint)
		if bad == nil && opts.Certs == "" && encrypted(endpoint) {
			bad = &rpcerr.Error{
				Reason:  rpcerr.ReasonInvalid,
				Message: fmt.Sprintf("endpoint %q requires encryption, but no certificates are configured", endpoint),
				Remedy:  remedyCerts,
			}
		}
		if bad != nil {
			_ = p.Close()
			return nil, bad
		}
		s, err := p.server(address)
		if err != nil {
			_ = p.Close()
			return nil, err
		}
		if !slices.Contains(p.endpoints, s) {
			p.endpoints = append(p.endpoints, s)
		}
	}
	p.used.Store(p.endpoints[0])
	return p, nil
}

// Close closes all connections. Calls in flight fail, and writes in flight have an unknown outcome.
func (p *Pool) Close() error {
	p.end()
	p.mu.Lock()
	p.closed = true
	servers := p.servers
	p.servers = map[string]*Server{}
	p.mu.Unlock()
	var errs []error
	for _, s := range servers {
		errs = append(errs, s.close())
	}
	return errors.Join(errs...)
}

// server returns the client's entry for the server at an address. It creates the entry if
// necessary.
func (p *Pool) server(address string) (*Server, error) { return p.serverNamed(address, address) }

// SecondConnection returns another entry for a server, whose calls never wait behind deliveries.
func (p *Pool) SecondConnection(s *Server) (*Server, error) {
	return p.serverNamed("second "+s.address, s.address)
}

func (p *Pool) serverNamed(name, address string) (*Server, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, rpcerr.Closed("the client")
	}
	if s := p.servers[name]; s != nil {
		return s, nil
	}
	if p.Options.Token+p.Options.User != "" && p.Options.Certs == "" && !p.Options.Insecure && !local(address) {
		return nil, &rpcerr.Error{Reason: rpcerr.ReasonInvalid,
			Message: "the credentials would be sent to " + address + " in clear text",
			Remedy:  "enable TLS with Options.Certs (--certs), or allow clear text with Options.Insecure (--insecure)"}
	}
	s, err := newServer(address, p.requests, p.Options)
	if err == nil {
		p.servers[name] = s
	}
	return s, err
}

// OwnConnection returns a new entry for a server, which counts only one stream's bytes. Its
// connection closes when ctx ends, or the client is closed.
func (p *Pool) OwnConnection(ctx context.Context, s *Server) *Server {
	own, err := newServer(s.address, p.requests, p.Options)
	if err != nil { // The same arguments have succeeded for s.
		return s
	}
	go func() {
		select {
		case <-ctx.Done():
		case <-p.ctx.Done():
		}
		_ = own.close()
	}()
	return own
}

// hinted returns the server that the error names as the leader, or nil.
func (p *Pool) hinted(e *rpcerr.Error) *Server {
	leader := rpcerr.LeaderHint(e)
	if e.Reason != rpcerr.ReasonNotLeader || leader == "" {
		return nil
	}
	p.mu.Lock()
	full := p.servers[leader] == nil && len(p.servers) >= len(p.endpoints)+maxHintedServers
	p.mu.Unlock()
	if full {
		return nil
	}
	s, err := p.server(leader)
	if err != nil {
		return nil
	}
	return s
}

// current returns the default server. The client sends a call there unless routing selects another
// server.
func (p *Pool) current() *Server { return p.used.Load() }

// failOver makes later calls avoid the server s until it responds to a probe. If s is still the
// default server, the next server in round-robin order becomes the default.
func (p *Pool) failOver(s *Server) {
	s.avoid()
	p.probe(s)
	p.Reconnect(s)
	p.used.CompareAndSwap(s, p.After(s))
}

// After returns the server that follows s in round-robin order.
func (p *Pool) After(s *Server) *Server {
	all := p.Candidates(s)
	return all[1%len(all)]
}

// Candidates returns all known servers in round-robin order, starting with the server `first`. The
// known servers are the configured endpoints and the discovered nodes.
func (p *Pool) Candidates(first *Server) []*Server {
	p.mu.Lock()
	known := slices.Concat(p.endpoints, p.nodes)
	p.mu.Unlock()
	// With a duplicate, the rotation would return to the first copy and never reach the later
	// servers.
	var all []*Server
	for _, s := range known {
		if !slices.Contains(all, s) {
			all = append(all, s)
		}
	}
	list, begin := []*Server{first}, slices.Index(all, first)+1
	for i := range all {
		if s := all[(begin+i)%len(all)]; s != first {
			list = append(list, s)
		}
	}
	return list
}
