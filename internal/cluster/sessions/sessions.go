// Package sessions carries deliveries from the leaders of ranges to the gateways. On the
// gateway's node it knows which subscription gets the deliveries of which session. It does not
// know which events a session gets.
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

// Sink takes the deliveries of a hand-out session. Each orderer calls it from one goroutine at
// a time. It must not block.
type Sink interface {
	// Deliver takes a batch; first is its first delivery's running number.
	Deliver(first uint64, deliveries []wire.Delivery)
	// End says that the orderer ended the session.
	End(why *fault.Error)
}

// Sessions are the hand-out sessions of a node's gateways. Safe for concurrent use.
type Sessions struct {
	node      base.NodeID
	peers     *rpc.Peers
	transport transport.Transport

	mu    sync.Mutex
	sinks map[uint64]Sink // by session
}

// New returns the sessions of a node, which take deliveries of other nodes from now on.
func New(node base.NodeID, p *rpc.Peers, t transport.Transport) *Sessions {
	s := &Sessions{node: node, peers: p, transport: t, sinks: make(map[uint64]Sink)}
	p.Handle(wire.MethodSessionEvents, s.deliver)
	p.Handle(wire.MethodSessionEnd, s.end)
	return s
}

// Open returns the number of a new session, for wire.SessionOpen. The sink takes its
// deliveries until Close. The number is not used again.
func (s *Sessions) Open(sink Sink) uint64 {
	id := s.peers.Number()
	s.mu.Lock()
	defer s.mu.Unlock()
	s.sinks[id] = sink
	return id
}

// Close forgets a session's sink. Deliveries that still arrive are dropped.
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

func (s *Sessions) deliver(_ base.NodeID, c *wire.Call, _ rpc.Done) {
	var m wire.SessionEvents
	if sink := s.sink(c.ID); sink != nil && m.Decode(c.Body) == nil {
		sink.Deliver(m.First, m.Deliveries)
	}
}

func (s *Sessions) end(_ base.NodeID, c *wire.Call, _ rpc.Done) {
	var m wire.SessionEnd
	if sink := s.sink(c.ID); sink != nil && m.Decode(c.Body) == nil {
		sink.End(m.Fault)
	}
}

// Send takes deliveries from an orderer to the session's gateway. If the deliveries cannot get
// there, it returns an item that gives them back to the range's replica; else nil.
func (s *Sessions) Send(r base.RangeID, out dispatch.Batch) replica.Item {
	if out.Session.Gateway == s.node {
		sink := s.sink(out.Session.ID)
		switch {
		case sink == nil:
			// The gateway closes the session before it forgets the sink, but that call may be lost.
			return replica.SessionClose{Session: out.Session, Returned: []wire.Numbers{numbers(&out)}}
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
