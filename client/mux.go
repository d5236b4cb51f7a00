package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// A frame is a batch of calls in one stream message. A frame is full when it reaches either of
// these limits.
const (
	frameCalls = 512
	frameBytes = wire.ProxyBodyBytes
)

// maxCallBytes is the documented size limit of a request, plus room for framing. The client rejects
// a larger call itself, because the server would end the shared stream and so fail other calls too.
const maxCallBytes = 16<<20 + 64<<10

// mux multiplexes many calls over one gRPC stream. Each caller encodes its call into the next
// outgoing frame, so the calls that arrive while a frame is being sent are batched into the
// following one. The mux does not retain the caller's buffers. It has two goroutines, a sender and
// a receiver, which live as long as the stream.
//
// Behind a proxy, the sender replaces the stream from time to time (see wire.ProxyBodyBytes). The
// old stream keeps its receiver until its calls have completed.
type mux struct {
	stream   *muxStream // owned by the sender
	cancel   context.CancelFunc
	requests *requestIDs
	server   *server
	load     *readLoad     // the server's read statistics
	wake     chan struct{} // signals the sender that frames are waiting
	ended    chan struct{} // closed once err is set
	flights  sync.Pool     // pool of flight values, each of which holds the state of one call

	mu       sync.Mutex
	waiting  []*frame
	inFlight map[uint64]*flight // by call ID
	lastID   uint64
	sent     uint64 // number of frames given to the stream; frames are numbered from 1
	frames   uint64 // number of frames created
	received uint64 // number of responses received
	draining int    // number of replaced streams that may still have calls in flight
	err      *Error // why the stream ended; nil while it is open
}

// muxStream is one gRPC stream of a mux.
type muxStream struct {
	grpc.ClientStream
	connection uint64 // reconnector.count when the stream was opened
	sentBytes  int    // owned by the sender
	replaced   bool   // protected by mux.mu
}

func openMuxStream(ctx context.Context, s *server) (*muxStream, error) {
	desc := &grpc.StreamDesc{StreamName: "Stream", ServerStreams: true, ClientStreams: true}
	connection := s.reconnector.count.Load()
	stream, err := s.conn.NewStream(ctx, desc, almanacv1.KV_Stream_FullMethodName, grpc.ForceCodecV2(frameCodec{}))
	return &muxStream{ClientStream: stream, connection: connection}, err
}

// frame is an encoded StreamRequest.
type frame struct {
	bytes []byte
	calls int
}

// flight is the state of one in-flight call. Idle flight values are reused through mux.flights.
type flight struct {
	id              uint64
	frame           uint64
	receivedAtStart uint64        // value of mux.received when the call began
	done            chan struct{} // signalled when reply or err is set
	// fires at the call's deadline, or when the caller wants to check on the call; created lazily
	timer *time.Timer
	reply *almanacv1.StreamReply
	err   *Error
}

// alarm starts the call's timer so that it fires after d, and returns the timer's channel.
func (f *flight) alarm(d time.Duration) <-chan time.Time {
	if f.timer == nil {
		f.timer = time.NewTimer(d)
	} else {
		f.timer.Reset(d)
	}
	return f.timer.C
}

// release resets f, the state of a finished call, and returns it to the pool.
func (m *mux) release(f *flight) {
	if f.timer != nil {
		f.timer.Stop()
	}
	f.reply, f.err = nil, nil
	m.flights.Put(f)
}

var frames = sync.Pool{New: func() any { return new(frame) }}

// openMux opens the gRPC stream that calls to server s share. An error means that no call has been
// sent.
func openMux(s *server) (*mux, *Error) {
	ctx, cancel := context.WithCancel(context.Background())
	stream, err := openMuxStream(ctx, s)
	if err != nil {
		cancel()
		return nil, rpcerr.MarkNotSent(rpcerr.FromStatus(err))
	}
	m := &mux{
		stream: stream, cancel: cancel, requests: s.requests, server: s, load: &s.load,
		wake: make(chan struct{}, 1), ended: make(chan struct{}), inFlight: make(map[uint64]*flight),
	}
	go m.send(ctx)
	go m.receive(stream)
	return m, nil
}

// begin sends a call, with the timeout `left`; 0 means no limit. It overwrites the call's ID,
// timeout and trace context, and encodes the call before it returns. The caller must pass the
// result to mux.wait or mux.abandon.
func (m *mux) begin(ctx context.Context, left time.Duration, call *almanacv1.StreamCall) (*flight, *Error) {
	if e := m.server.checkLevel(ctx, call); e != nil {
		return nil, e
	}
	f, ok := m.flights.Get().(*flight)
	if !ok {
		f = &flight{done: make(chan struct{}, 1)}
	}
	call.TimeoutMs, call.Traceparent = 0, wire.Traceparent(ctx)
	if left > 0 {
		call.TimeoutMs = max(1, left.Milliseconds())
	}
	if err := m.enqueue(f, call); err != nil {
		m.release(f)
		return nil, err
	}
	return f, nil
}

// wait waits for the reply to the call f, and then releases f for reuse. The argument `left` is the
// timeout; 0 means no limit. If the timeout expires or ctx ends, wait abandons the call.
//
// If checkInterval is positive and elapses first, wait returns early with its last result set to
// true. The call then stays in flight.
func (m *mux) wait(
	ctx context.Context, f *flight, left, checkInterval time.Duration,
) (reply *almanacv1.StreamReply, e *Error, inFlight bool) {
	var alarm <-chan time.Time
	checkFirst := checkInterval > 0 && (left == 0 || checkInterval < left)
	switch {
	case checkFirst:
		alarm = f.alarm(checkInterval)
	case left > 0:
		alarm = f.alarm(left)
	}
	var abandoned error
	select {
	case <-f.done:
	case <-ctx.Done():
		abandoned = m.abandon(f, ctx.Err())
	case <-alarm:
		if checkFirst {
			return nil, nil, true
		}
		abandoned = m.abandon(f, context.DeadlineExceeded)
	}
	reply, e = m.outcome(f)
	if abandoned != nil {
		return nil, rpcerr.FromContext(abandoned), false
	}
	return reply, e, false
}

// outcome returns the reply or the error of the completed call f, and releases f for reuse.
func (m *mux) outcome(f *flight) (*almanacv1.StreamReply, *Error) {
	reply, err := f.reply, f.err
	m.release(f)
	if err != nil {
		return nil, err
	}
	if e := reply.GetError(); e != nil {
		failed := rpcerr.FromProto(e)
		if failed.Reason == ReasonUnauthenticated {
			m.server.loginRejected(m)
		}
		return nil, failed
	}
	return reply, nil
}

// unresponsive reports whether the stream has received no replies at all since the call f began.
func (m *mux) unresponsive(f *flight) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.received == f.receivedAtStart
}

// abandon stops waiting for the call f, and returns the given error. If the call has completed in
// the meantime, it returns nil instead.
func (m *mux) abandon(f *flight, cause error) error {
	m.mu.Lock()
	flying := m.inFlight[f.id] == f
	if flying {
		delete(m.inFlight, f.id)
	}
	m.mu.Unlock()
	if flying {
		return cause
	}
	<-f.done
	return nil
}

// enqueue encodes the call into the frame that will be sent next.
func (m *mux) enqueue(f *flight, call *almanacv1.StreamCall) *Error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.failureLocked(); e != nil {
		return e
	}
	m.lastID++
	call.Id = m.lastID
	size := proto.Size(call)
	if size > maxCallBytes {
		return &Error{
			Reason:  ReasonTooLarge,
			Message: fmt.Sprintf("a request of %d bytes is too large", size),
			Remedy:  "split it into requests of at most 16 MiB",
		}
	}

	var into *frame
	if n := len(m.waiting); n > 0 {
		into = m.waiting[n-1]
	}
	if into == nil || into.calls >= frameCalls || len(into.bytes)+size > frameBytes {
		into = frames.Get().(*frame)
		m.waiting = append(m.waiting, into)
		m.frames++
	}
	mark := len(into.bytes)
	into.bytes = protowire.AppendTag(into.bytes, 1, protowire.BytesType) // the field StreamRequest.calls
	into.bytes = protowire.AppendVarint(into.bytes, uint64(size))
	encoded, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(into.bytes, call)
	if err != nil {
		into.bytes = into.bytes[:mark]
		if e := rpcerr.CheckText(call); e != nil {
			return e
		}
		return rpcerr.Wrap(err, &Error{Reason: ReasonInvalid, Message: "the request cannot be encoded: " + err.Error()})
	}
	into.bytes = encoded
	into.calls++
	m.load.frame.Store(int64(into.calls))
	f.id, f.frame, f.receivedAtStart = call.Id, m.frames, m.received
	m.inFlight[f.id] = f
	select {
	case m.wake <- struct{}{}:
	default:
	}
	return nil
}

func (m *mux) send(ctx context.Context) {
	for {
		select {
		case <-m.wake:
		case <-ctx.Done():
			return
		}
		// Before sending the frame, let other goroutines run so that they can add their calls to
		// it. Repeat until the frame stops growing.
		for was := int64(-1); was != m.load.frame.Load(); {
			was = m.load.frame.Load()
			runtime.Gosched()
		}
		for {
			m.mu.Lock()
			if len(m.waiting) == 0 || m.err != nil {
				m.mu.Unlock()
				break
			}
			f := m.waiting[0]
			m.waiting[0] = nil
			m.waiting = m.waiting[1:]
			if len(m.waiting) == 0 {
				m.waiting = nil
				m.load.frame.Store(0)
			}
			m.sent++
			m.mu.Unlock()
			if f.calls == 0 {
				continue
			}
			if err := m.sendFrame(ctx, f); err != nil {
				if !errors.Is(err, io.EOF) { // on io.EOF, the receiving goroutine gets the actual error
					m.fail(rpcerr.FromStatus(err))
				}
				return
			}
		}
	}
}

// sendFrame sends a frame, on a new stream if a proxy might not forward it on the current one, or
// if that uses a replaced connection.
func (m *mux) sendFrame(ctx context.Context, f *frame) error {
	size := wire.MessageHeaderBytes + len(f.bytes)
	reconnected := m.stream.connection != m.server.reconnector.count.Load()
	if reconnected || (m.server.proxied.Load() && m.stream.sentBytes+size > wire.ProxyBodyBytes) {
		m.mu.Lock()
		m.stream.replaced = true
		m.draining++
		m.mu.Unlock()
		_ = m.stream.CloseSend() // The server ends the stream after its last reply.
		next, err := openMuxStream(ctx, m.server)
		if err != nil {
			return err
		}
		m.stream = next
		go m.receive(next)
	}
	m.stream.sentBytes += size
	return m.stream.SendMsg(f)
}

// streamEnded fails the mux, unless a replaced stream has ended normally.
func (m *mux) streamEnded(stream *muxStream, err error) {
	if !errors.Is(err, io.EOF) {
		m.fail(rpcerr.FromStatus(err))
		return
	}
	m.mu.Lock()
	expected := stream.replaced
	if expected {
		m.draining--
	}
	m.mu.Unlock()
	if !expected {
		m.fail(rpcerr.Wrap(err, &Error{Reason: ReasonUnavailable, Message: "the server ended the stream"}))
	}
}

func (m *mux) receive(stream *muxStream) {
	if wire.ViaProxy(stream) {
		m.server.proxied.Store(true)
	}
	var completed []*flight
	for {
		response := new(almanacv1.StreamResponse)
		if err := stream.RecvMsg(response); err != nil {
			m.streamEnded(stream, err)
			return
		}
		if ms := response.GetOracleMs(); ms != 0 {
			m.requests.observeTime(ms)
		}
		completed = completed[:0]
		m.mu.Lock()
		m.received++
		for _, reply := range response.GetReplies() {
			f := m.inFlight[reply.GetId()]
			if f == nil {
				continue // the caller has abandoned the call
			}
			delete(m.inFlight, reply.GetId())
			f.reply = reply
			completed = append(completed, f)
		}
		m.mu.Unlock()
		// Wake the callers after unlocking, because they need mu for their next calls.
		for i, f := range completed {
			f.done <- struct{}{}
			completed[i] = nil
		}
	}
}

// fail ends the stream and fails all its calls. A call is marked as not sent, and so is safe to
// retry, in three cases:
//   - Its frame was never written to the stream.
//   - The server is shutting down. Such a server replies to every call that it has accepted.
//   - The server rejected the stream itself, because it is at capacity or not initialized.
//
// The outcome of all other calls is unknown.
func (m *mux) fail(e *Error) {
	m.cancel()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err != nil {
		return
	}
	if m.draining > 0 && e.Reason != ReasonClosed {
		// The error of one stream does not prove that the calls on the others had no effect.
		e = rpcerr.Wrap(e.Unwrap(), &Error{Reason: ReasonUnavailable, Message: e.Message, Remedy: e.Remedy})
	}
	m.err = e
	close(m.ended)
	refused := e.Reason == ReasonUninitialized || e.Reason == ReasonBusy && m.received == 0
	for id, f := range m.inFlight {
		delete(m.inFlight, id)
		c := *e
		switch {
		case f.frame > m.sent || e.Reason == rpcerr.ReasonStopped || refused:
			rpcerr.MarkNotSent(&c)
		case e.Reason != ReasonUnimplemented:
			rpcerr.MarkUnknown(&c)
		}
		if !refused && c.Reason != ReasonClosed && c.Reason != ReasonUnimplemented {
			c.Reason = ReasonUnavailable // the stream failed as a whole, so its reason says nothing about this call
		}
		f.err = &c
		f.done <- struct{}{}
	}
	m.waiting = nil
	m.load.frame.Store(0)
}

// failure returns nil while the stream is open. After the stream has ended, it returns the error
// with which new calls must fail.
func (m *mux) failure() *Error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.failureLocked()
}

// failureLocked is like failure, but the caller must hold mu.
func (m *mux) failureLocked() *Error {
	if m.err == nil {
		return nil
	}
	e := *m.err
	if e.Reason == ReasonInvalid { // another call was at fault
		e.Reason = ReasonUnavailable
	}
	return rpcerr.MarkNotSent(&e)
}

// live returns the shared stream, or nil if none is open. It is on the path of every call, so it
// takes no lock.
func (s *server) live() *mux {
	m := s.mux.Load()
	if m == nil {
		return nil
	}
	select {
	case <-m.ended:
		return nil
	default:
		return m
	}
}

// openStream returns the shared stream, and opens it if necessary. The caller must already have
// connected to the server.
func (s *server) openStream(ctx context.Context) (*mux, *Error) {
	if m := s.live(); m != nil {
		return m, nil
	}
	// The stream outlives the call, so its own login would not end with ctx.
	if _, err := s.auth.attachToken(ctx, almanacv1.KV_Stream_FullMethodName, s.conn); err != nil {
		return nil, rpcerr.MarkNotSent(rpcerr.FromStatus(err))
	}
	s.opening.Lock()
	defer s.opening.Unlock()
	if m := s.live(); m != nil {
		return m, nil
	}
	m, err := openMux(s)
	if err == nil {
		s.mux.Store(m)
		s.auth.onRenewal(func(left time.Duration) {
			// retire this stream, so that later calls open a new one with the renewed credentials
			if s.mux.CompareAndSwap(m, nil) {
				time.AfterFunc(left/2, func() { m.fail(rpcerr.Closed("the stream that used the previous login")) })
			}
		})
	}
	return m, err
}

// frameCodec sends frames unchanged, because they are already encoded, and decodes replies as
// ordinary protobuf messages.
type frameCodec struct{}

// Name implements encoding.CodecV2. It returns "proto", because frames are ordinary protobuf on the
// wire.
func (frameCodec) Name() string { return "proto" }

// Marshal implements encoding.CodecV2.
func (frameCodec) Marshal(v any) (mem.BufferSlice, error) {
	f := v.(*frame)
	return mem.BufferSlice{mem.NewBuffer(&f.bytes, framePool{f})}, nil
}

// Unmarshal implements encoding.CodecV2.
func (frameCodec) Unmarshal(data mem.BufferSlice, v any) error {
	buf := data.MaterializeToBuffer(mem.DefaultBufferPool())
	defer buf.Free()
	return proto.Unmarshal(buf.ReadOnlyData(), v.(proto.Message))
}

// framePool is the mem.BufferPool for a single frame. gRPC calls its Put method once the frame has
// been sent, so that the frame can be reused.
type framePool struct{ f *frame }

// Get implements mem.BufferPool. It is never called.
func (framePool) Get(n int) *[]byte {
	b := make([]byte, n)
	return &b
}

// Put implements mem.BufferPool.
func (p framePool) Put(*[]byte) {
	if cap(p.f.bytes) > frameBytes {
		return // the buffer is too large to keep in the pool
	}
	p.f.bytes, p.f.calls = p.f.bytes[:0], 0
	frames.Put(p.f)
}
