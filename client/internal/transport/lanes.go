package transport

import (
	"fmt"
	"slices"
)

// A node limits the streams of each connection, so a client with many subscriptions divides them
// into lanes. Each lane has its own connection to a node, and the first shares that of the calls.

// laneWidth is the number of streams that even a node of 64 MiB allows on a connection.
const laneWidth = 16

// Lane identifies the connections that some subscriptions share.
type Lane int

// JoinLane returns the first lane that has room. The caller must call LeaveLane.
func (p *Pool) JoinLane() Lane {
	p.mu.Lock()
	defer p.mu.Unlock()
	i := slices.IndexFunc(p.lanes, func(n int) bool { return n < laneWidth })
	if i < 0 {
		i = len(p.lanes)
		p.lanes = append(p.lanes, 0)
	}
	p.lanes[i]++
	return Lane(i)
}

// LeaveLane frees the room of a subscription that has ended.
func (p *Pool) LeaveLane(l Lane) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.lanes[l]--
}

// InLane returns a lane's entry for a server.
func (p *Pool) InLane(l Lane, s *Server) *Server {
	if l == 0 {
		return s
	}
	entry, err := p.serverNamed(fmt.Sprintf("lane %d %s", l, s.address), s.address)
	if err != nil { // The client is closed, which s reports too.
		return s
	}
	return entry
}

// Skip makes the call's next attempt go to the server after s, without moving other calls.
func (c *Call) Skip(s *Server) { c.next = c.Pool.After(s) }
