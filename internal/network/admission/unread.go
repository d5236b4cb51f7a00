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
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Waits protects the node from stalled clients. A client stalls if it starts a call without sending
// the request, or if it does not read a response. If a stall lasts too long, Waits closes the
// client's connection. That is the only way to make gRPC free its queued messages. Waits is safe
// for concurrent use.
type Waits struct {
	// MaxWait is how long the node waits for a client that makes no progress. While the node is
	// rejecting requests for lack of memory, it waits only for MaxWaitUnderPressure.
	MaxWait, MaxWaitUnderPressure time.Duration
	// Now returns the current time. It must not be nil.
	Now func() time.Time
	// Scarce, if set, reports whether the memory that each PacedStream holds is in short supply.
	Scarce func() bool

	mu      sync.Mutex
	ring    wait // sentinel of the circular list of active waits
	pressed atomic.Bool
}

// Cutter lets the node close a client's connection. The connection's remote address implements this
// interface. Cut closes the connection and reports the reason.
type Cutter interface {
	Cut(reason string)
	// Begun returns a per-connection counter. It counts the calls that have started but whose
	// request message has not arrived yet.
	Begun() *atomic.Int64
}

// WasCut reports whether this node has closed the caller's connection. Its client may then still be
// running.
func WasCut(ctx context.Context) bool {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return false
	}
	c, ok := p.Addr.(interface{ WasCut() bool })
	return ok && c.WasCut()
}

// progressing is a Cutter that records progress which its waits cannot see.
type progressing interface {
	// Progress holds the time of the connection's last such progress, in ns since 1970.
	Progress() *atomic.Int64
}

// NoteProgress records that the caller's client is working, so that its connection does not count
// as stalled.
func NoteProgress(ctx context.Context, now time.Time) {
	if p, ok := peer.FromContext(ctx); ok {
		if c, ok := p.Addr.(progressing); ok {
			c.Progress().Store(now.UnixNano())
		}
	}
}

// wait represents one operation that is waiting for a client. The operation either receives or
// sends a message.
type wait struct {
	next, prev *wait
	client     Cutter
	reason     string
	lowMemory  bool         // this wait ties up little memory, so MaxWaitUnderPressure does not apply
	paced      bool         // MaxWait applies only while memory is scarce; see PacedStream
	since      atomic.Int64 // time of the last progress, in ns since 1970
}

// begin starts to track how long the node waits for a client. If the wait takes too long, the text
// `reason` is reported. It describes what the client failed to do.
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

// end stops tracking a wait. It does nothing if the wait is not being tracked.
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

// NotePressure records that a request was rejected for lack of memory. The next call of Sweep then
// uses the shorter timeout, MaxWaitUnderPressure.
func (w *Waits) NotePressure() {
	if !w.pressed.Load() { // read first, to avoid writing to the shared variable on every call
		w.pressed.Store(true)
	}
}

// Sweep closes the connections of clients for which this node has waited too long.
func (w *Waits) Sweep() {
	now := w.Now()
	maxWaitCutoff := now.Add(-w.MaxWait).UnixNano()
	cutoff := maxWaitCutoff
	scarce := w.Scarce != nil && w.Scarce()
	if w.pressed.Swap(false) {
		cutoff, scarce = now.Add(-w.MaxWaitUnderPressure).UnixNano(), true
	}
	for client, reason := range w.overdue(cutoff, maxWaitCutoff, scarce) {
		client.Cut(reason)
	}
}

func (w *Waits) overdue(cutoff, maxWaitCutoff int64, scarce bool) map[Cutter]string {
	w.mu.Lock()
	defer w.mu.Unlock()
	var found map[Cutter]string
	for x := w.ring.next; x != nil && x != &w.ring; x = x.next {
		if x.paced && !scarce {
			continue
		}
		since := x.since.Load()
		if c, ok := x.client.(progressing); ok {
			since = max(since, c.Progress().Load())
		}
		if since < maxWaitCutoff || since < cutoff && !x.lowMemory {
			if found == nil {
				found = make(map[Cutter]string)
			}
			found[x.client] = x.reason
		}
	}
	return found
}

// receive waits for the request message of a unary call. It returns a *fault.Error if too many
// calls of the same connection are already waiting, or if the request needs too much memory. Any
// other error comes from the stream.
func (w *Waits) receive(s grpc.ServerStream, call *Call, m any) error {
	if w == nil { // The server may lack the codec.
		if err := s.RecvMsg(m); err != nil {
			return err
		}
		return call.Received(m)
	}
	maxWaiting := call.in.maxWaitingCalls()
	x := wait{lowMemory: true}
	w.begin(s.Context(), &x, "the client started a call but did not send its request in time")
	if x.client != nil {
		begun := x.client.Begun()
		defer begun.Add(-1)
		if begun.Add(1) > int64(maxWaiting) {
			w.end(&x)
			return fault.New(fault.Busy,
				"the connection already has %d calls whose request messages have not been sent", maxWaiting).
				WithRemedy("send each request message as soon as its call starts")
		}
	}
	defer w.end(&x)
	in := &incoming{message: m.(proto.Message), memory: call}
	if err := s.RecvMsg(in); err != nil {
		return err
	}
	return in.rejected
}

const (
	// largeReply is the size in bytes from which a reply counts as large. gRPC accepts a reply of
	// any size into its send queue, where the reply keeps using memory. The node therefore keeps
	// the memory of a large reply reserved until the reply has been sent.
	largeReply = 32 << 10
	// replyPiece is the size of the pieces in which a large reply is sent. A client makes progress
	// each time it reads a piece.
	replyPiece = 256 << 10
)

// outgoing tracks the progress of sending one reply. It splits the encoded reply into pieces, and
// poses as their buffer pool. gRPC returns each piece to the pool by calling Put after it has sent
// the piece. Each call of Put therefore shows that the client is still reading.
type outgoing struct {
	message any
	now     func() time.Time
	wait    *wait
	pieces  atomic.Int64 // number of unsent pieces, plus 1 until Marshal has created all pieces
	written chan struct{}
}

// track prepares a message whose pieces count as progress of x.
func (w *Waits) track(message any, x *wait) *outgoing {
	return &outgoing{message: message, now: w.Now, wait: x, written: make(chan struct{})}
}

// Get implements mem.BufferPool. It is never called.
func (o *outgoing) Get(length int) *[]byte { b := make([]byte, length); return &b }

// Put implements mem.BufferPool.
func (o *outgoing) Put(*[]byte) {
	o.wait.since.Store(o.now().UnixNano())
	if o.pieces.Add(-1) == 0 {
		close(o.written)
	}
}

// Codec returns a server option that installs a protobuf codec. The codec wraps gRPC's own, and
// tracks the progress of sending large replies. A server needs this option if Registrar.Waits is
// set.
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
	rest, err := proto.Marshal(o.message.(proto.Message)) // only such messages count as large
	if err != nil {
		return nil, err
	}
	var pieces mem.BufferSlice
	o.pieces.Store(1)
	for len(rest) > 0 {
		n := len(rest)
		if n > 2*replyPiece { // avoid a tiny last piece, because gRPC would not call Put for it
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
	o := w.track(reply, new(wait))
	w.begin(s.Context(), o.wait, "the client stopped reading a response")
	defer w.end(o.wait)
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

// watchedStream is a stream whose sends are tracked by Waits, in case the client stops reading.
type watchedStream struct {
	grpc.ServerStream
	waits  *Waits
	kind   StreamKind
	queues bool // SendMsg returns before the message is written, as in gRPC
	sends  wait // a stream has at most one send in progress
}

// SendMsg implements grpc.ServerStream. It blocks until the client reads.
func (s *watchedStream) SendMsg(m any) error {
	if s.queues {
		size := messageBytes(m)
		if (s.kind == WatchStream || s.kind == PollStream) && size >= 2*largeReply {
			return s.waits.sendReply(s.ServerStream, m)
		}
		if size >= 2*replyPiece { // The next send waits for this message, however slow the link is.
			m = s.waits.track(m, &s.sends)
		}
	}
	s.waits.begin(s.Context(), &s.sends, "the client stopped reading a stream")
	defer s.waits.end(&s.sends)
	return s.ServerStream.SendMsg(m)
}
