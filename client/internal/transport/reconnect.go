package transport

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
)

// A load balancer binds a connection to one node. A client that knows only the balancer's address
// therefore needs a new connection to reach another node.

// minConnectionAge limits how often concurrent failures replace a connection.
const minConnectionAge = time.Second

// reconnector replaces the connection of a server. It changes an attribute of the address, upon
// which gRPC dials again, and lets the calls on the old connection finish.
type reconnector struct {
	resolver *manual.Resolver
	count    atomic.Uint64

	mu     sync.Mutex
	lastAt time.Time
}

type connectionNumber struct{}

func resolved(address string, n uint64) resolver.State {
	a := resolver.Address{Addr: address, Attributes: attributes.New(connectionNumber{}, n)}
	return resolver.State{Addresses: []resolver.Address{a}}
}

func (r *reconnector) init(address string) {
	r.resolver = manual.NewBuilderWithScheme("passthrough")
	r.resolver.InitialState(resolved(address, 0))
	r.lastAt = time.Now()
}

// Reconnect gives the later calls to a server a new connection, unless its address is known to be
// that of a single node. It reports whether the connection is now a recent one.
func (p *Pool) Reconnect(s *Server) bool {
	p.mu.Lock()
	direct := slices.ContainsFunc(p.nodes, func(n *Server) bool { return n.address == s.address })
	p.mu.Unlock()
	return !direct && s.Redial()
}

// Redial is like Pool.Reconnect, for any address.
func (s *Server) Redial() bool {
	if s.Conn.GetState() != connectivity.Ready {
		return false
	}
	r := &s.reconnector
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.lastAt) >= minConnectionAge {
		r.lastAt = time.Now()
		r.resolver.UpdateState(resolved(s.address, r.count.Load()+1))
		r.count.Add(1)
	}
	return true
}
