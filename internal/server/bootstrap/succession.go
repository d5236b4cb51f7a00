package bootstrap

import (
	"context"
	"fmt"
	"net"
	"net/http/httptrace"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	// connectTimeout is how long an address may stay unreachable before its process counts as gone.
	connectTimeout = 5 * time.Second
	// answerTimeout is how long a probe waits on an open connection. It is long, because a proxy
	// accepts connections for a dead host, and closes them only after its own timeout.
	answerTimeout = 15 * time.Second
	// probeInterval is the pause between the probes of a process that is in doubt.
	probeInterval = 250 * time.Millisecond
	// meetTimeout is how long a handshake waits for an inquiry. The peer then dials again.
	meetTimeout = 2 * time.Second
)

// Succession admits a newer process of a node to the Directory only after the previous process has
// ended (R7). A start count cannot tell a restart from a copy of a running node's data directory,
// so an inquiry probes the previous process at its own address:
//   - If that process answers, the newcomer is a copy.
//   - If it is frozen, or still sends messages, it is in doubt, and the newcomer waits.
//   - Otherwise it is gone. A process behind a network partition looks the same.
//
// A Succession is safe for concurrent use.
type Succession struct {
	opts      SuccessionOptions
	ctx       context.Context // ends the inquiries
	cancel    context.CancelFunc
	inquiries singleflight.Group // one for each newcomer
}

// SuccessionOptions configure a Succession.
type SuccessionOptions struct {
	Directory *Directory
	Cluster   base.ClusterID
	Dial      Dial
	// OtherProcessActive reports whether another process with the newcomer's node ID has just sent
	// messages to this node.
	OtherProcessActive func(newcomer *base.NodeDescriptor) bool
	// Moved reports that a node has a new peer address.
	Moved func(base.NodeID)
}

// NewSuccession returns a Succession, which the caller must close.
func NewSuccession(o SuccessionOptions) *Succession {
	s := &Succession{opts: o}
	s.ctx, s.cancel = context.WithCancel(context.Background())
	return s
}

// Close ends all inquiries.
func (s *Succession) Close() { s.cancel() }

// Meet decides about a peer that has presented its descriptor in a handshake. An Invalid error is
// final: the peer's data directory is stale or a copy. After a Busy error, the peer must wait.
func (s *Succession) Meet(n base.NodeDescriptor) error {
	if err := s.opts.Directory.check(n); err != nil {
		return err
	}
	previous, succeeds := s.opts.Directory.predecessor(n)
	if !succeeds {
		return nil
	}
	select {
	case result := <-s.startInquiry(n):
		if result.Err != nil {
			return result.Err
		}
		return s.opts.Directory.check(n) // Another newcomer may have come first.
	case <-time.After(meetTimeout):
		// A handshake carries no remedy, so the text has it.
		return fault.New(fault.Busy,
			"waiting to learn whether the previous process of node %d, at %s, has ended; if the new process runs "+
				"on a copy of the data directory, stop the new one, because it would replace the original and "+
				"lacks its latest writes; only if the disk itself was moved, stop what still listens at that address",
			n.Node, previous.Peer)
	}
}

// Learn merges descriptors that other nodes have reported into the directory. It does not block, so
// a newer process appears there only when its inquiry has ended.
func (s *Succession) Learn(list []base.NodeDescriptor) {
	for _, n := range list {
		s.Admits(n)
	}
}

// Admits is like Learn for one descriptor. It returns false if that belongs to a newer process,
// which this node has not admitted yet.
func (s *Succession) Admits(n base.NodeDescriptor) bool {
	if _, succeeds := s.opts.Directory.predecessor(n); succeeds {
		s.startInquiry(n)
		return false
	}
	if s.opts.Directory.merge(n) {
		s.opts.Moved(n.Node)
	}
	return true
}

// startInquiry starts the inquiry for a newcomer, or joins it. Newcomers share no inquiry, because
// an answer proves a copy only if the probe began after that newcomer had started.
func (s *Succession) startInquiry(n base.NodeDescriptor) <-chan singleflight.Result {
	return s.inquiries.DoChan(fmt.Sprint(n.Node, n.Incarnation), func() (any, error) { return nil, s.inquire(n) })
}

// inquire probes the predecessor of a newcomer until it has answered, or is gone.
func (s *Succession) inquire(n base.NodeDescriptor) error {
	for s.ctx.Err() == nil {
		previous, succeeds := s.opts.Directory.predecessor(n)
		if !succeeds {
			return nil
		}
		reply, frozen := s.probe(previous.Peer)
		if reply != nil && reply.isRival(s.opts.Cluster, n, previous) {
			return copyError(previous)
		}
		inDoubt := frozen || s.ctx.Err() != nil || s.opts.OtherProcessActive(&n)
		if !inDoubt && s.opts.Directory.replace(previous, n) {
			if previous.Peer != n.Peer {
				s.opts.Moved(n.Node)
			}
			return nil
		}
		select {
		case <-s.ctx.Done():
		case <-time.After(probeInterval):
		}
	}
	return fault.New(fault.Busy, "the peer is stopping")
}

// probe returns the description of the process at a peer address, or nil. If the address accepts
// connections but does not answer, its process is frozen.
func (s *Succession) probe(addr string) (reply *describeReply, frozen bool) {
	if addr == "" { // Another node has taken the address.
		return nil, false
	}
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	timeout := time.AfterFunc(connectTimeout, cancel)
	defer timeout.Stop()
	// The trace sees the TCP connection. A frozen process accepts that, but no TLS handshake.
	var connected atomic.Bool
	trace := &httptrace.ClientTrace{ConnectDone: func(_, _ string, err error) {
		if err == nil {
			connected.Store(true)
			timeout.Reset(answerTimeout)
		}
	}}
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		return s.opts.Dial(httptrace.WithClientTrace(ctx, trace), addr)
	}
	reply, err := call[describeReply](ctx, dial, addr, "Describe", struct{}{})
	timedOut := err != nil && ctx.Err() != nil
	return reply, timedOut && connected.Load()
}

// isRival reports whether the described process runs as the newcomer's node, and is the previous
// process or a successor of it.
func (r *describeReply) isRival(cluster base.ClusterID, newcomer, previous base.NodeDescriptor) bool {
	sameNode := r.Cluster == cluster && r.Node.Node == newcomer.Node
	process := r.Node.Incarnation
	current := process == previous.Incarnation || process.After(previous.Incarnation)
	return sameNode && current && process != newcomer.Incarnation
}

func copyError(original base.NodeDescriptor) error {
	return fault.New(fault.Invalid, "the data directory is a copy: node %d is still running at %s",
		original.Node, original.Peer)
}

// CheckOriginal returns an Invalid error if this node has a new peer address, and another process
// still answers as this node at the old one. A copy thus exits before it contacts any peer, which
// might be unable to reach the original. The peers decide all other cases; see Succession.
func (f *Bootstrapper) CheckOriginal(ctx context.Context) error {
	id, self := f.self.Identity(), f.self.Descriptor()
	known := NewDirectory(id.Bootstrap.Nodes, id.Known)
	previous, succeeds := known.predecessor(self)
	alone := len(known.List()) == 1 // Such a copy is a separate cluster, and harms no other node.
	if !succeeds || alone || previous.Peer == self.Peer {
		return nil
	}
	reply, err := describe(ctx, f.dial, previous.Peer)
	if err == nil && reply.isRival(id.Bootstrap.Cluster, self, previous) {
		return copyError(previous)
	}
	return nil
}
