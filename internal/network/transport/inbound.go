package transport

import (
	"bufio"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// inbound is a stream of frames from a peer.
type inbound struct {
	address        string        // the peer's address, for the log
	end            func()        // ends the stream; idempotent and safe for concurrent use
	done           chan struct{} // closed once the handler will get no more messages from this stream
	process        base.Incarnation
	lastReceivedMS atomic.Int64 // when the last data arrived, in ms since 1970
	// previous is the stream that this one replaces. Both have the same peer and traffic class. The
	// field is nil once the previous stream has ended.
	previous *inbound
}

// Begins reports whether Serve can handle a connection. The argument holds the first len(Preface)
// bytes that the connection received. Peers that use gRPC as their transport are handled by a gRPC
// server instead; see Register.
func Begins(first []byte) bool { return string(first) == Preface || string(first) == httpPreface }

// Serve handles a connection from a peer until it ends.
func (t *Links) Serve(conn net.Conn) {
	defer conn.Close() // the only possible error is that it is already closed
	in := &inbound{address: conn.RemoteAddr().String(), end: func() { conn.Close() }, done: make(chan struct{})}
	_ = t.serve(in, func() (handshake, io.Reader, error) { // serve has already reported the error
		_ = conn.SetDeadline(time.Now().Add(dialTimeout)) // if this fails, so does the next read
		var first [len(Preface)]byte
		if _, err := io.ReadFull(conn, first[:]); err != nil {
			return handshake{}, nil, noHandshakeError(err)
		}
		accept := t.acceptTCP
		if string(first[:]) == httpPreface {
			accept = t.acceptHTTP
		}
		h, frames, err := accept(conn, in)
		if err != nil {
			return h, nil, err
		}
		keepAlive(conn)
		return h, frames, conn.SetDeadline(time.Time{})
	})
}

func noHandshakeError(err error) error {
	return fault.Wrap(fault.Deadline, err, "the peer sent no handshake within %v", dialTimeout)
}

// serve passes the messages of a stream to the handler until the stream ends. It first runs the
// callback shakeHands, which must exchange handshakes with the peer. That callback returns the
// peer's handshake and a reader for the peer's frames.
func (t *Links) serve(in *inbound, shakeHands func() (handshake, io.Reader, error)) error {
	t.mu.Lock()
	if t.closed {
		t.mu.Unlock()
		return fault.New(fault.Unavailable, "node %d is stopping", t.opts.Self.Node)
	}
	t.wg.Add(1)
	t.streams[in] = struct{}{}
	t.mu.Unlock()
	defer func() {
		t.mu.Lock()
		delete(t.streams, in)
		t.mu.Unlock()
		t.wg.Done()
	}()
	defer close(in.done)
	h, frames, err := shakeHands()
	defer t.removeInbound(linkKey{h.node.Node, h.class}, in)
	if in.previous != nil {
		in.previous.end()
		<-in.previous.done
		in.previous = nil
	}
	if err != nil {
		t.opts.Observe.PeerRejected(in.ended(&h, err))
		return err
	}
	t.Kick(h.node.Node) // redial now: a peer that can reach this node is probably reachable too
	err = t.receive(&h, in, frames)
	if fault.KindOf(err) == fault.Corrupt {
		t.opts.Observe.PeerBroken(in.ended(&h, err))
	}
	return err
}

func (in *inbound) ended(h *handshake, err error) observe.PeerConnection {
	return observe.PeerConnection{Address: in.address, Node: h.node.Node, Class: h.class.String(), Err: err}
}

// admit decides whether this node accepts a peer's stream. The caller sends the handshake response
// even after a rejection, so that the peer can report the reason.
//
// An accepted stream replaces the peer's previous stream of the same traffic class. This cannot
// make an old stream replace a newer one that is already in use. The reason is that a peer sends no
// frames on a stream before it has received the handshake response.
func (t *Links) admit(h *handshake, in *inbound) (response handshake, rejection error) {
	rejection = h.check(t.opts.Cluster)
	if rejection == nil {
		rejection = t.opts.Meet(h.node)
	}
	response = t.ownHandshake(h.class)
	if rejection != nil {
		response.rejection, response.reason = fault.KindOf(rejection), rejection.Error()
		return response, rejection
	}
	in.process = h.node.Incarnation
	in.lastReceivedMS.Store(time.Now().UnixMilli())
	key := linkKey{h.node.Node, h.class}
	t.mu.Lock()
	defer t.mu.Unlock()
	in.previous, t.inbound[key] = t.inbound[key], in
	return response, nil
}

// removeInbound unregisters a stream, unless a newer one has already replaced it.
func (t *Links) removeInbound(key linkKey, in *inbound) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.inbound[key] == in {
		delete(t.inbound, key)
	}
}

// ownHandshake returns the handshake that this node sends.
func (t *Links) ownHandshake(class Class) handshake {
	return handshake{version: protocolVersion, cluster: t.opts.Cluster, class: class, node: t.opts.Self}
}

// OtherProcessActive reports whether another process is using the same node ID as the given peer.
// It counts only processes that are connected and have sent data within activeWindow, so a result
// of false does not show that such a process has ended.
func (t *Links) OtherProcessActive(peer *base.NodeDescriptor) bool {
	since := time.Now().Add(-activeWindow).UnixMilli()
	t.mu.RLock()
	defer t.mu.RUnlock()
	for class := range Classes {
		in := t.inbound[linkKey{peer.Node, class}]
		if in != nil && in.process != peer.Incarnation && in.lastReceivedMS.Load() >= since {
			return true
		}
	}
	return false
}

// receive passes messages to the handler until the stream ends.
func (t *Links) receive(h *handshake, in *inbound, frames io.Reader) error {
	r := bufio.NewReaderSize(frames, readBuffer)
	for {
		frame, err := readFrame(r)
		if err != nil {
			return err
		}
		msgs, err := wire.DecodeMessages(frame)
		if err != nil {
			return err
		}
		if t.ctx.Err() != nil {
			return t.ctx.Err()
		}
		in.lastReceivedMS.Store(time.Now().UnixMilli())
		t.opts.Listener.Received(h.node.Node, h.class, len(msgs), len(frame))
		t.opts.Handler.Receive(h.node.Node, msgs)
	}
}

// readFrame returns the next frame in a new buffer. It allocates memory only as data arrives.
func readFrame(r *bufio.Reader) ([]byte, error) {
	var head [frameHead]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, err
	}
	size := frameSize(head)
	if size > maxFrame {
		return nil, fault.New(fault.Corrupt, "the peer announced a frame of %d bytes, but the limit is %d",
			size, maxFrame)
	}
	frame := make([]byte, 0, min(size, growFrame))
	for len(frame) < size {
		if len(frame) == cap(frame) {
			frame = append(make([]byte, 0, min(size, 4*cap(frame))), frame...)
		}
		n, err := io.ReadFull(r, frame[len(frame):min(cap(frame), size)])
		frame = frame[:len(frame)+n]
		if err != nil {
			if errors.Is(err, io.EOF) {
				err = io.ErrUnexpectedEOF
			}
			return nil, err
		}
	}
	return frame, nil
}
