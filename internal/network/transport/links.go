package transport

import (
	"context"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Links is the Transport that uses network connections. It dials one connection for each peer and
// message class, and uses that connection only for sending. Each outgoing connection has two
// goroutines: one dials and sends, and the other detects when the connection ends. Each incoming
// connection has one goroutine that receives. Links is safe for concurrent use.
type Links struct {
	opts   Options
	ctx    context.Context // cancelled by Close
	cancel context.CancelFunc
	wg     sync.WaitGroup // counts the goroutines that may call the handler or the listener

	budgets [Classes]budget

	mu      sync.RWMutex
	closed  bool
	links   map[linkKey]*link
	inbound map[linkKey]*inbound
	streams map[*inbound]struct{} // all incoming streams, including those in a handshake and those being replaced
}

// linkKey identifies a link.
type linkKey struct {
	node  base.NodeID
	class Class
}

var _ Transport = (*Links)(nil)

// NewLinks returns a transport that dials lazily, when there is a message to send. It returns an
// Invalid error if the options are invalid.
func NewLinks(opts Options) (*Links, error) {
	opts, err := opts.withDefaults()
	if err != nil {
		return nil, err
	}
	t := &Links{
		opts:    opts,
		links:   make(map[linkKey]*link),
		inbound: make(map[linkKey]*inbound),
		streams: make(map[*inbound]struct{}),
	}
	for class := range t.budgets {
		t.budgets[class].bounds = opts.Queues[class]
	}
	t.ctx, t.cancel = context.WithCancel(context.Background())
	return t, nil
}

// Send implements Transport.
func (t *Links) Send(to base.NodeID, class Class, msgs ...wire.Message) bool {
	if class >= Classes || to == t.opts.Self.Node {
		return false
	}
	size := 0
	for i := range msgs {
		n := wire.Size(&msgs[i])
		if n > MaxMessage {
			t.opts.Logger.Error("dropped a message that is too large to send to a peer", "node", to, "class", class,
				"bytes", n)
			t.opts.Listener.Dropped(to, class, len(msgs))
			return false
		}
		size += n
	}
	l := t.link(linkKey{to, class})
	if l != nil && l.queue.add(msgs, size) {
		return true
	}
	t.opts.Listener.Dropped(to, class, len(msgs))
	return false
}

// link returns the outgoing link for one peer and message class, and starts the link if necessary.
// It returns nil if the node is unknown or the transport has closed.
func (t *Links) link(key linkKey) *link {
	t.mu.RLock()
	l := t.links[key]
	t.mu.RUnlock()
	if l != nil {
		return l
	}
	if _, ok := t.opts.Resolve(key.node); !ok {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if l = t.links[key]; l != nil || t.closed {
		return l
	}
	l = newLink(t, key)
	t.links[key] = l
	t.wg.Go(l.run)
	return l
}

// removeLink removes the link to a node that is no longer known.
func (t *Links) removeLink(l *link) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.links, l.key)
	l.queue.queues.Add(-1)
}

// Kick ends the backoff of the links to a node, so that they reconnect immediately. Call it when
// the node's address has changed or the node has returned.
func (t *Links) Kick(node base.NodeID) {
	t.mu.RLock()
	defer t.mu.RUnlock()
	for class := range Classes {
		if l := t.links[linkKey{node, class}]; l != nil {
			l.queue.open() // accept new messages, such as replies, while the link reconnects
			l.wake()
		}
	}
}

// Close ends all incoming and outgoing connections, and drops queued messages. After it returns,
// the transport makes no more calls to its Handler or Listener.
func (t *Links) Close() {
	t.mu.Lock()
	t.closed = true
	for in := range t.streams {
		in.end()
	}
	t.mu.Unlock()
	t.cancel()
	t.wg.Wait()
}
