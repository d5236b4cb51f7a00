// Package sessions carries event deliveries from range leaders to gateways. A session is the
// connection between one range leader and one subscription on a gateway. On the gateway's node,
// this package passes each delivery to the right subscription. Package dispatch decides which
// events a session gets.
package sessions

import (
	"sync"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Sink receives the deliveries of a session. Each leader calls it from one goroutine at a time. Its
// methods must not block.
type Sink interface {
	// Deliver receives a batch of deliveries. Deliveries are numbered consecutively within a
	// session, and the argument `first` is the number of deliveries[0].
	Deliver(first uint64, deliveries []wire.Delivery)
	// End reports that the leader has ended the session.
	End(why *fault.Error)
}

// Sessions tracks the delivery sessions whose gateway is on this node. It is safe for concurrent
// use.
type Sessions struct {
	node      base.NodeID
	peers     *rpc.Peers
	transport transport.Transport

	mu    sync.Mutex
	sinks map[uint64]Sink       // by session ID
	late  map[base.NodeID]int64 // see LateBytes
}

// New returns the Sessions of a node, and registers the RPC handlers that receive deliveries from
// other nodes.
func New(node base.NodeID, p *rpc.Peers, t transport.Transport) *Sessions {
	s := &Sessions{node: node, peers: p, transport: t, sinks: make(map[uint64]Sink)}
	s.late = make(map[base.NodeID]int64)
	p.Handle(wire.MethodSessionEvents, s.deliver)
	p.Handle(wire.MethodSessionEnd, s.end)
	return s
}

// Open registers a sink for a new session, and returns the session ID to send in wire.SessionOpen.
// The sink receives the session's deliveries until the caller calls Close. IDs are never reused.
func (s *Sessions) Open(sink Sink) uint64 {
	id := s.peers.Number()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sinks[id] = sink
	return id
}

// Close unregisters a session's sink. Deliveries that arrive later are dropped.
func (s *Sessions) Close(id uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.sinks, id)
}

func (s *Sessions) sink(id uint64) Sink {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.sinks[id]
}

// LateBytes returns the total size of the deliveries that have arrived from a node after their
// sessions were closed.
func (s *Sessions) LateBytes(from base.NodeID) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.late[from]
}

func (s *Sessions) deliver(from base.NodeID, c *wire.Call, _ rpc.Done) {
	sink := s.sink(c.ID)
	if sink == nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.late[from] += int64(len(c.Body))
		return
	}
	var m wire.SessionEvents
	if m.Decode(c.Body) == nil {
		sink.Deliver(m.First, m.Deliveries)
	}
}

func (s *Sessions) end(_ base.NodeID, c *wire.Call, _ rpc.Done) {
	var m wire.SessionEnd
	if sink := s.sink(c.ID); sink != nil && m.Decode(c.Body) == nil {
		sink.End(m.Fault)
	}
}

// Send sends a batch of deliveries from a range's leader to the session's gateway. It returns nil
// on success. On failure, it returns an item that the caller should post to the replica's mailbox.
// That item makes the replica deliver the events again.
func (s *Sessions) Send(r base.RangeID, out dispatch.Batch) replica.Item {
	if out.Session.Gateway == s.node {
		sink := s.sink(out.Session.ID)
		switch {
		case sink == nil:
			// The gateway no longer has this session, so tell the leader to close it. The gateway
			// has already asked the leader to do so, but that request may have been lost.
			return &replica.SessionClose{Session: out.Session, Returned: []wire.Numbers{numbers(&out)}, Keep: true}
		case out.Deliveries == nil:
			sink.End(out.End)
		default:
			sink.Deliver(out.First, out.Deliveries)
		}
		return nil
	}
	c := &wire.Call{ID: out.Session.ID, Range: r}
	if out.Deliveries == nil {
		c.Method = wire.MethodSessionEnd
		c.Body = (&wire.SessionEnd{Fault: out.End}).Append(nil)
	} else {
		c.Method = wire.MethodSessionEvents
		c.Body = (&wire.SessionEvents{First: out.First, Deliveries: out.Deliveries}).Append(nil)
	}
	if s.transport.Send(out.Session.Gateway, transport.ClassCalls, wire.Message{Call: c}) || out.Deliveries == nil {
		return nil
	}
	return replica.SessionReturn{Session: out.Session, Numbers: numbers(&out)}
}

func numbers(out *dispatch.Batch) wire.Numbers {
	return wire.Numbers{From: out.First, To: out.First + uint64(len(out.Deliveries))}
}
