package transport

import (
	"cmp"
	"context"
	"log/slog"
	"math/rand/v2"
	"net"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/socket"
	"github.com/almanacdb/almanac/internal/network/wire"
)

const (
	// MaxMessage is the largest message that Send accepts, in bytes (wire.Size).
	MaxMessage = 30 << 20

	maxFrame         = 32 << 20  // largest frame that a node accepts
	targetFrameBytes = 256 << 10 // messages are batched into frames of about this size
	dialTimeout      = 5 * time.Second
	stallTimeout     = 15 * time.Second // the default of Options.Stall
	ackTimeout       = 4 * time.Second  // how long sent data may go without a TCP acknowledgement; see keepAlive
	backoffMin       = 50 * time.Millisecond
	backoffMax       = 2 * time.Second
	backoffRejected  = 30 * time.Second // backoff after a rejection that only an administrator can resolve
	activeWindow     = 2 * time.Second  // a peer that has sent data within this time is considered to be running
)

// Bounds limits the size of a send queue. As an exception, an empty queue accepts all messages from
// one call of Send, even if they exceed the limits.
type Bounds struct {
	Bytes int // maximum total size of the queued messages, as measured by wire.Size
	Count int // maximum number of queued messages
}

// Options are the settings of Links.
type Options struct {
	Self    base.NodeDescriptor
	Cluster base.ClusterID
	// Meet is an optional callback that validates a peer during the handshake of every incoming and
	// outgoing connection. If it returns an error, the transport rejects the connection. On an
	// incoming connection, the transport also sends the error to the peer. Meet is called
	// concurrently, and may block for a part of the 5 s that a handshake can take.
	Meet func(peer base.NodeDescriptor) error
	// Resolve returns the peer address of a node, as host:port. It is called concurrently, before
	// every attempt to connect, and must not block.
	Resolve func(base.NodeID) (addr string, ok bool)
	Handler Handler
	// Carrier is the protocol over which this node sends messages. The default is TCP. A node
	// always accepts messages over all carriers.
	Carrier Carrier
	// Stall is how long a peer may take to accept a frame before the link closes the connection.
	// The default is 15 s.
	Stall time.Duration
	// Queues sets the size limits of each peer's send queues, one per message class. Zero fields
	// get defaults.
	Queues   Queues
	Logger   *slog.Logger      // if nil, nothing is logged
	Listener Listener          // its fields may be nil
	Observe  *observe.Listener // optional observer; if set, it must have been created by observe.Join
	// Dial opens connections. The default is the function Dial.
	Dial func(ctx context.Context, addr string) (net.Conn, error)
	// Rand returns a number in [0, 1), for the jitter of the backoff. The default uses math/rand.
	Rand func() float64
}

// Listener holds the callbacks through which the transport reports what happens on its connections.
// Any callback can be nil. Callbacks must not block.
type Listener struct {
	Connected func(to base.NodeID, class Class)
	// Refused reports that this node dialed a peer, and the peer rejected the handshake with the
	// given error.
	Refused      func(by base.NodeID, why error)
	Disconnected func(to base.NodeID, class Class, err error)
	// Unreachable reports a failed attempt to connect. The transport first passes the queued
	// messages to Unsent, and then calls Unreachable. The argument `refused` is true if the error
	// was ECONNREFUSED. That means that the peer's machine is up, but its process is not running.
	Unreachable func(to base.NodeID, class Class, refused bool)
	// Dropped reports the number of messages that the transport has discarded. It discards messages
	// when the queue is full or the peer is unreachable.
	Dropped func(to base.NodeID, class Class, messages int)
	// Unsent reports messages that Send accepted but that will never be sent. They were still
	// queued when the peer turned out to be unreachable or unknown.
	Unsent   func(to base.NodeID, msgs []wire.Message)
	Sent     func(to base.NodeID, class Class, messages, bytes int)
	Received func(from base.NodeID, class Class, messages, bytes int)
}

// Queues holds one send queue limit for each message class. The limits apply to each peer.
// Besides the first batch in each, all queues of a class hold at most three times its bytes.
type Queues [Classes]Bounds

// EachQueue returns queue limits that allow the same number of bytes for every message class.
func EachQueue(bytes int) Queues {
	var q Queues
	for class := range q {
		q[class].Bytes = bytes
	}
	return q
}

var defaultBounds = Queues{
	ClassReplication: {Bytes: 64 << 20, Count: 1 << 16},
	ClassCalls:       {Bytes: 32 << 20, Count: 1 << 16},
	ClassBulk:        {Bytes: 32 << 20, Count: 1 << 10},
	ClassControl:     {Bytes: 32 << 20, Count: 1 << 16},
	ClassWrites:      {Bytes: 32 << 20, Count: 1 << 16},
}

// Dial connects directly to another node. It ignores environment variables such as HTTPS_PROXY,
// which are not meant for links between nodes.
func Dial(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	return socket.Direct(conn.(*net.TCPConn)), nil
}

// withDefaults checks o and returns it with defaults for zero fields.
func (o Options) withDefaults() (Options, error) {
	if o.Self.Node == 0 || o.Cluster.IsZero() {
		return o, fault.New(fault.Invalid, "a transport requires a node ID and a cluster ID")
	}
	if o.Resolve == nil || o.Handler == nil {
		return o, fault.New(fault.Invalid, "a transport requires a resolver and a handler")
	}
	for class := range o.Queues {
		q := &o.Queues[class]
		if q.Bytes < 0 || q.Count < 0 {
			return o, fault.New(fault.Invalid, "the size limits of a transport's send queues must not be negative")
		}
		if q.Bytes == 0 {
			q.Bytes = defaultBounds[class].Bytes
		}
		if q.Count == 0 {
			q.Count = defaultBounds[class].Count
		}
	}
	o.Carrier = cmp.Or(o.Carrier, TCP)
	if err := o.Carrier.Check(); err != nil {
		return o, err
	}
	o.Stall = cmp.Or(o.Stall, stallTimeout)
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Dial == nil {
		o.Dial = Dial
	}
	if o.Rand == nil {
		o.Rand = rand.Float64
	}
	if o.Meet == nil {
		o.Meet = func(base.NodeDescriptor) error { return nil }
	}
	if o.Observe == nil {
		o.Observe = observe.Join()
	}
	o.Listener.fill()
	return o, nil
}

// fill replaces nil functions, so that callers need not check for them.
func (l *Listener) fill() {
	if l.Connected == nil {
		l.Connected = func(base.NodeID, Class) {}
	}
	if l.Refused == nil {
		l.Refused = func(base.NodeID, error) {}
	}
	if l.Disconnected == nil {
		l.Disconnected = func(base.NodeID, Class, error) {}
	}
	if l.Unreachable == nil {
		l.Unreachable = func(base.NodeID, Class, bool) {}
	}
	if l.Dropped == nil {
		l.Dropped = func(base.NodeID, Class, int) {}
	}
	if l.Unsent == nil {
		l.Unsent = func(base.NodeID, []wire.Message) {}
	}
	if l.Sent == nil {
		l.Sent = func(base.NodeID, Class, int, int) {}
	}
	if l.Received == nil {
		l.Received = func(base.NodeID, Class, int, int) {}
	}
}

// Rand is a source of random numbers, such as a seeded generator from math/rand/v2.
type Rand interface{ Uint64() uint64 }
