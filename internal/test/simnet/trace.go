package simnet

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// TraceKind specifies what happened to a message in a Network.
type TraceKind uint8

// These are the things that can happen to a message.
const (
	TraceSent TraceKind = iota + 1
	TraceDelivered
	TraceLost
	TraceRefused    // Send rejected all its messages because of Faults.Capacity; Message is not set
	TraceDuplicated // the message will arrive a second time
)

// TraceEvent is one step of a Network. The callback must not retain or modify Message.
type TraceEvent struct {
	At       clock.Mono
	Kind     TraceKind
	Seq      uint64 // sequence number of the message; a duplicate has its own
	From, To base.NodeID
	Class    transport.Class
	Message  *wire.Message
}

// Trace makes the network call f at every step.
func (n *Network) Trace(f func(TraceEvent)) { n.trace = f }

func (n *Network) record(k TraceKind, p *packet, m *wire.Message) {
	if n.trace != nil {
		n.trace(TraceEvent{n.clock.Mono(), k, p.seq, p.from, p.to, p.class, m})
	}
}

// String returns the event as one line of text, without a newline.
func (e TraceEvent) String() string {
	kind := [...]string{"", "sent", "delivered", "lost", "refused", "duplicated"}[e.Kind]
	s := fmt.Sprintf("%d %s #%d %d→%d %s", e.At, kind, e.Seq, e.From, e.To, e.Class)
	switch m := e.Message; {
	case m == nil:
	case m.Replication != nil:
		r := m.Replication
		s += fmt.Sprintf(" range %d after %d in term %d, entries %d, body %x",
			r.Range, r.Prev.Index, r.Prev.Term, len(r.Entries), r.Body)
	case m.Call != nil:
		s += fmt.Sprintf(" call %d method %d range %d bytes %d",
			m.Call.ID, m.Call.Method, m.Call.Range, len(m.Call.Body))
	case m.Reply != nil:
		s += fmt.Sprintf(" reply %d bytes %d", m.Reply.ID, len(m.Reply.Body))
		if m.Reply.Fault != nil {
			s += " " + m.Reply.Fault.Kind.String()
		}
	}
	return s
}
