package transport

import (
	"context"
	"io"
	"log/slog"
	"net"
	"time"

	"golang.org/x/time/rate"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// link is the outgoing connection to one peer for one message class. Its goroutine dials, sends the
// queued messages, and redials when the connection breaks. After a failed dial, the link backs off,
// and its queue rejects new messages during the backoff. Senders thus learn immediately that the
// peer is unreachable, and the peer gets no outdated messages when it comes back.
type link struct {
	t     *Links
	key   linkKey
	log   *slog.Logger
	queue *queue
	kick  chan struct{} // signals the link to end its backoff
	batch []wire.Message
	buf   []byte      // reused for each frame
	stall *time.Timer // write timeout for the current frame; closes the connection when it fires
	watch *zeroWindowWatch
}

func newLink(t *Links, key linkKey) *link {
	return &link{
		t:     t,
		key:   key,
		log:   t.opts.Logger.With("node", key.node, "class", key.class),
		queue: newQueue(&t.budgets[key.class]),
		kick:  make(chan struct{}, 1),
	}
}

func (l *link) wake() {
	select {
	case l.kick <- struct{}{}:
	default:
	}
}

// run keeps the link connected. It returns when the transport closes, or when the peer's address is
// no longer known.
func (l *link) run() {
	defer l.drop()
	otherCluster := rate.Sometimes{Interval: backoffRejected}
	for failures := 0; ; {
		addr, ok := l.t.opts.Resolve(l.key.node)
		if !ok {
			l.t.removeLink(l)
			return
		}
		l.queue.open()
		uptime, err := l.session(addr)
		if l.t.ctx.Err() != nil {
			return
		}
		if uptime == 0 {
			l.drop()
			l.t.opts.Listener.Unreachable(l.key.node, l.key.class, refused(err))
		}
		if uptime > backoffMax {
			failures = 0
		}
		level := slog.LevelDebug
		if failures == 0 || permanent(err) {
			level = slog.LevelWarn
		}
		if fault.KindOf(err) == fault.WrongCluster {
			otherCluster.Do(func() { level = slog.LevelWarn })
		}
		l.log.Log(l.t.ctx, level, "no connection to peer", "address", addr, "error", err)
		kicked, ok := l.wait(l.backoff(failures, err))
		if !ok {
			return
		}
		if failures++; kicked {
			failures = 0
		}
	}
}

// drop closes the queue and reports its messages as unsent.
func (l *link) drop() {
	if msgs := l.queue.close(); len(msgs) > 0 {
		l.t.opts.Listener.Dropped(l.key.node, l.key.class, len(msgs))
		l.t.opts.Listener.Unsent(l.key.node, msgs)
	}
}

// permanent reports whether err will persist until an administrator intervenes or the peer's
// address changes. A node of another cluster does not count. It may be a member that has founded
// that cluster by mistake, and once it is emptied, it waits only briefly for a call.
func permanent(err error) bool { return fault.KindOf(err) == fault.Invalid }

// backoff returns how long to wait after the given number of consecutive failures. It uses
// exponential backoff with jitter: the time doubles with each failure, and half of it is random.
func (l *link) backoff(failures int, err error) time.Duration {
	d := backoff.Nth(failures, backoffMin, backoffMax)
	if permanent(err) {
		d = backoffRejected
	}
	return d/2 + time.Duration(l.t.opts.Rand()*float64(d/2))
}

// wait blocks until d has elapsed or Kick is called. The result `ok` is false if the transport has
// closed.
func (l *link) wait(d time.Duration) (kicked, ok bool) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return false, true
	case <-l.kick:
		return true, true
	case <-l.t.ctx.Done():
		return false, false
	}
}

// session dials the peer, and sends messages until the connection breaks. It returns how long the
// connection lasted, or 0 if no connection was established.
func (l *link) session(addr string) (uptime time.Duration, err error) {
	ctx, cancel := context.WithTimeout(l.t.ctx, dialTimeout)
	defer cancel()
	conn, err := l.t.opts.Dial(ctx, addr)
	if err != nil {
		return 0, fault.Wrap(fault.Unavailable, err, "cannot connect to node %d", l.key.node)
	}
	defer conn.Close() // the only possible error is that it is already closed
	defer context.AfterFunc(l.t.ctx, func() { conn.Close() })()
	stream, err := l.shakeHands(conn, addr)
	if err != nil {
		return 0, err
	}
	keepAlive(conn)
	l.watch = watchZeroWindow(conn, l.t.opts.Stall)
	defer l.watch.stop()
	start := time.Now()
	l.log.Info("connected to peer", "address", addr, "over", l.t.opts.Carrier)
	l.t.opts.Listener.Connected(l.key.node, l.key.class)
	l.stall = time.AfterFunc(time.Hour, func() { conn.Close() })
	l.stall.Stop() // link.send restarts the timer for each frame that it writes
	err = l.pump(stream)
	l.t.opts.Listener.Disconnected(l.key.node, l.key.class, err)
	return max(time.Since(start), 1), err
}

// shakeHands exchanges handshakes on a new connection. If both nodes accept each other, it returns
// the stream that carries frames to the peer.
func (l *link) shakeHands(conn net.Conn, addr string) (io.ReadWriteCloser, error) {
	_ = conn.SetDeadline(time.Now().Add(dialTimeout)) // if this fails, the next write fails too
	stream, theirs, err := handshakers[l.t.opts.Carrier](conn, addr, l.t.ownHandshake(l.key.class))
	if err != nil && fault.KindOf(err) == fault.Internal {
		return nil, fault.Wrap(fault.Unavailable, err, "node %d did not respond to the handshake", l.key.node)
	}
	if err != nil {
		return nil, err
	}
	if err = l.checkPeer(&theirs); err == nil {
		err = conn.SetDeadline(time.Time{})
	}
	if err != nil {
		stream.Close()
		return nil, err
	}
	return stream, nil
}

// checkPeer returns an error if the peer rejects this node, or this node rejects the peer.
func (l *link) checkPeer(theirs *handshake) error {
	if err := theirs.check(l.t.opts.Cluster); err != nil {
		return err
	}
	if theirs.node.Node != l.key.node {
		return fault.New(fault.Invalid, "node %d responded at the peer address of node %d",
			theirs.node.Node, l.key.node).
			WithRemedy("check the peer addresses of both nodes")
	}
	if theirs.rejection != 0 {
		err := fault.New(theirs.rejection, "node %d rejected the connection from this node: %s",
			l.key.node, theirs.reason)
		l.t.opts.Listener.Refused(l.key.node, err)
		return err
	}
	return l.t.opts.Meet(theirs.node)
}

// pump sends queued messages until the stream ends or the transport closes. It returns why the
// stream ended.
func (l *link) pump(stream io.ReadWriteCloser) error {
	broken := make(chan error, 1)
	go func() {
		var b [1]byte
		_, err := stream.Read(b[:])
		if err == nil {
			err = fault.New(fault.Corrupt, "node %d sent unexpected data after its handshake", l.key.node)
		}
		broken <- err
	}()
	for {
		select {
		case err := <-broken:
			stream.Close()
			return linkError(err)
		case <-l.queue.ready:
		}
		if err := l.send(stream); err != nil {
			stream.Close()
			<-broken
			return linkError(err)
		}
	}
}

func linkError(err error) error {
	if fault.KindOf(err) != fault.Internal {
		return err
	}
	return fault.Wrap(fault.Unavailable, err, "the connection to the peer was lost")
}

// send sends one frame of queued messages, if there are any.
func (l *link) send(stream io.Writer) error {
	l.batch, _ = l.queue.take(l.batch[:0], targetFrameBytes)
	if len(l.batch) == 0 {
		return nil
	}
	defer clear(l.batch)
	l.buf = appendFrame(l.buf[:0], l.batch)
	l.watch.sending()
	l.stall.Reset(l.t.opts.Stall)
	_, err := stream.Write(l.buf)
	if !l.stall.Stop() { // the timer has fired and closed the connection, even if the write succeeded
		err = fault.New(fault.Unavailable, "node %d did not accept any data for %v", l.key.node, l.t.opts.Stall)
	}
	if err != nil {
		l.t.opts.Listener.Dropped(l.key.node, l.key.class, len(l.batch))
		return err
	}
	l.t.opts.Listener.Sent(l.key.node, l.key.class, len(l.batch), len(l.buf))
	if cap(l.buf) > 2*targetFrameBytes {
		l.buf = nil
	}
	return nil
}
