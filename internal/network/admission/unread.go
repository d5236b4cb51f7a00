package admission

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	_ "google.golang.org/grpc/encoding/proto" // Codec uses this codec
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Waits notices when this node waits too long for a client: for the message of a call that the
// client has begun, or for the client to read what it was sent. It then closes the client's
// connection, because gRPC has no other way to release queued messages. It is safe for
// concurrent use.
type Waits struct {
	// MaxWait is how long a client may do nothing. Pressed applies instead while other
	// requests are refused because memory is short.
	MaxWait, Pressed time.Duration
	// Now returns the time. It is required.
	Now func() time.Time

	mu      sync.Mutex
	ring    wait // head of a ring
	pressed atomic.Bool
}

// Cutter is the address of a client's connection. It can close the connection and give a
// reason.
type Cutter interface {
	Cut(reason string)
	// Begun returns the number of the connection's calls that wait for their message.
	Begun() *atomic.Int64
}

// wait is something for which this node waits.
type wait struct {
	next, prev *wait
	client     Cutter
	reason     string
	lowMemory  bool         // it uses little memory, so Pressed does not apply
	since      atomic.Int64 // last progress, in ns since 1970
}

// begin starts a wait for a client. reason says what the client failed to do, in case it takes
// too long.
func (w *Waits) begin(ctx context.Context, x *wait, reason string) {
	if w == nil {
		return
	}
	p, _ := peer.FromContext(ctx)
	if p == nil {
		return
	}
	var ok bool
	if x.client, ok = p.Addr.(Cutter); !ok {
		return
	}
	x.reason = reason
	x.since.Store(w.Now().UnixNano())
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.ring.next == nil {
		w.ring.next, w.ring.prev = &w.ring, &w.ring
	}
	x.prev, x.next = w.ring.prev, &w.ring
	x.prev.next, x.next.prev = x, x
}

// end ends a wait. It does nothing if the wait has ended.
func (w *Waits) end(x *wait) {
	if w == nil {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if x.next != nil {
		x.prev.next, x.next.prev = x.next, x.prev
		x.next, x.prev = nil, nil
	}
}

// Press says that a request was refused because memory is short.
func (w *Waits) Press() {
	if !w.pressed.Load() { // avoids most writes to the shared variable
		w.pressed.Store(true)
	}
}

// Sweep closes the connections of clients for which this node has waited too long.
func (w *Waits) Sweep() {
	now := w.Now()
	maxWaitCutoff := now.Add(-w.MaxWait).UnixNano()
	cutoff := maxWaitCutoff
	if w.pressed.Swap(false) {
		cutoff = now.Add(-w.Pressed).UnixNano()
	}
	for client, reason := range w.overdue(cutoff, maxWaitCutoff) {
		client.Cut(reason)
	}
}

func (w *Waits) overdue(cutoff, maxWaitCutoff int64) map[Cutter]string {
	w.mu.Lock()
	defer w.mu.Unlock()
	var found map[Cutter]string
	for x := w.ring.next; x != nil && x != &w.ring; x = x.next {
		if since := x.since.Load(); since < maxWaitCutoff || since < cutoff && !x.lowMemory {
			if found == nil {
				found = make(map[Cutter]string)
			}
			found[x.client] = x.reason
		}
	}
	return found
}

// receive waits for the message of a unary call. At most `most` calls of a connection may wait
// at the same time. The error is Busy, or the reason why no message came.
func (w *Waits) receive(s grpc.ServerStream, maxWaiting int, m any) error {
	if w == nil {
		return s.RecvMsg(m)
	}
	x := wait{lowMemory: true}
	w.begin(s.Context(), &x, "it sent no message for a call that it began")
	if x.client != nil {
		begun := x.client.Begun()
		defer begun.Add(-1)
		if begun.Add(1) > int64(maxWaiting) {
			w.end(&x)
			return fault.New(fault.Busy, "the connection has begun %d calls and not sent their messages", maxWaiting).
				WithRemedy("send a call's message with it")
		}
	}
	defer w.end(&x)
	return s.RecvMsg(m)
}

const (
	largeReply = 32 << 10  // gRPC queues replies of any size as a whole, so the node waits until larger ones are sent
	replyPiece = 256 << 10 // the client must read this much to make progress
)

// outgoing is a reply whose sending this node watches. gRPC returns the pieces of the encoded
// reply to this pool when it has sent them.
type outgoing struct {
	message any
	now     func() time.Time
	wait    wait
	pieces  atomic.Int64 // number of pieces that are not sent, plus 1 while more may follow
	written chan struct{}
}

// Get implements mem.BufferPool. Nobody calls it.
func (o *outgoing) Get(length int) *[]byte { b := make([]byte, length); return &b }

// Put implements mem.BufferPool.
func (o *outgoing) Put(*[]byte) {
	o.wait.since.Store(o.now().UnixNano())
	if o.pieces.Add(-1) == 0 {
		close(o.written)
	}
}

// Codec returns gRPC's codec for protobuf, with an extension that Waits needs. Use it for
// servers on which a Registrar with Waits registers services.
func Codec() grpc.ServerOption {
	return grpc.ForceServerCodecV2(codec{encoding.GetCodecV2("proto")})
}

type codec struct{ encoding.CodecV2 }

// Marshal implements encoding.CodecV2.
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	o, ok := v.(*outgoing)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	data, err := c.CodecV2.Marshal(o.message)
	if err != nil {
		return nil, err
	}
	rest := data.Materialize()
	data.Free()
	var pieces mem.BufferSlice
	o.pieces.Store(1)
	for len(rest) > 0 {
		n := len(rest)
		if n > 2*replyPiece { // so that no piece is too small for gRPC to return it
			n = replyPiece
		}
		piece := rest[:n:n]
		rest = rest[n:]
		o.pieces.Add(1)
		pieces = append(pieces, mem.NewBuffer(&piece, o))
	}
	o.Put(nil)
	return pieces, nil
}

// sendReply sends the reply of a unary call. If it is large, sendReply waits until it is sent.
func (w *Waits) sendReply(s grpc.ServerStream, reply any) error {
	if w == nil || messageBytes(reply) < 2*largeReply {
		return s.SendMsg(reply)
	}
	o := &outgoing{message: reply, now: w.Now, written: make(chan struct{})}
	w.begin(s.Context(), &o.wait, "it took nothing of an answer")
	defer w.end(&o.wait)
	if err := s.SendMsg(o); err != nil {
		return err
	}
	select {
	case <-o.written:
		return nil
	case <-s.Context().Done():
		return s.Context().Err()
	}
}

// watchedStream is a stream that waits for the client to read each message.
type watchedStream struct {
	grpc.ServerStream
	waits *Waits
	sends wait // there is at most one at a time
}

// SendMsg implements grpc.ServerStream. It blocks until the client reads.
func (s *watchedStream) SendMsg(m any) error {
	s.waits.begin(s.Context(), &s.sends, "it took nothing of a stream")
	defer s.waits.end(&s.sends)
	return s.ServerStream.SendMsg(m)
}
