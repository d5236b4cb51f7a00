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
)

// A frame takes calls until it has frameCalls calls or frameBytes bytes.
const (
	frameCalls = 512
	frameBytes = 1 << 20
)

// maxCallBytes is the documented limit of a request plus some space for the frame around it. A
// server would end the stream, which other calls use too, if a call were larger.
const maxCallBytes = 16<<20 + 64<<10

// mux carries many calls on one stream. Each caller encodes its call into the frame that will
// be sent next, so that calls that arrive while a frame is being sent share the next one. The
// mux keeps no memory of the caller. It has two goroutines, a sender and a receiver, which live
// as long as the stream.
type mux struct {
	stream   grpc.ClientStream
	cancel   context.CancelFunc
	requests *requestIDs
	server   *server
	load     *readLoad     // of the server
	wake     chan struct{} // has a token if frames wait
	ended    chan struct{} // closed once err is set
	flights  sync.Pool     // those between two calls

	mu       sync.Mutex
	waiting  []*frame
	inFlight map[uint64]*flight // by call id
	lastID   uint64
	sent     uint64 // number of frames given to the stream; frames are numbered from 1
	frames   uint64 // number of frames begun
	received uint64 // number of responses received
	err      *Error // why the stream ended; nil while it lives
}

// frame is an encoded StreamRequest.
type frame struct {
	bytes []byte
	calls int
}

// flight is a call under way. Between calls it belongs to the pool of its mux.
type flight struct {
	id              uint64
	frame           uint64
	receivedAtStart uint64        // value of mux.heard when the call began
	done            chan struct{} // gets a token when reply or err is set
	timer           *time.Timer   // for the deadline or for patience; nil before its first use
	reply           *almanacv1.StreamReply
	err             *Error
}

// alarm sets the timer of the flight and returns its channel.
func (f *flight) alarm(d time.Duration) <-chan time.Time {
	if f.timer == nil {
		f.timer = time.NewTimer(d)
	} else {
		f.timer.Reset(d)
	}
	return f.timer.C
}

// release resets the flight and returns it to the pool.
func (m *mux) release(f *flight) {
	if f.timer != nil {
		f.timer.Stop()
	}
	f.reply, f.err = nil, nil
	m.flights.Put(f)
}

var frames = sync.Pool{New: func() any { return new(frame) }}

// openMux opens the shared stream. If it fails, nothing was sent.
func openMux(s *server) (*mux, *Error) {
	ctx, cancel := context.WithCancel(context.Background())
	desc := &grpc.StreamDesc{StreamName: "Stream", ServerStreams: true, ClientStreams: true}
	stream, err := s.conn.NewStream(ctx, desc, almanacv1.KV_Stream_FullMethodName, grpc.ForceCodecV2(frameCodec{}))
	if err != nil {
		cancel()
		e := fromStatus(err)
		e.notSent = true
		return nil, e
	}
	m := &mux{
		stream: stream, cancel: cancel, requests: s.requests, server: s, load: &s.load,
		wake: make(chan struct{}, 1), ended: make(chan struct{}), inFlight: make(map[uint64]*flight),
	}
	go m.send(ctx)
	go m.receive()
	return m, nil
}

// overdue is the result of remaining for a deadline that has passed.
const overdue = time.Nanosecond

// remaining returns the time until a deadline, which is at least overdue. It returns 0 if there is
// no deadline.
func remaining(deadline time.Time) time.Duration {
	if deadline.IsZero() {
		return 0
	}
	return max(overdue, time.Until(deadline))
}

// begin sends a call. left is the time for the call; 0 means no limit. begin encodes the call
// before it returns, and overwrites its id and timeout. The caller must then wait for the
// flight or abandon it.
func (m *mux) begin(left time.Duration, call *almanacv1.StreamCall) (*flight, *Error) {
	f, ok := m.flights.Get().(*flight)
	if !ok {
		f = &flight{done: make(chan struct{}, 1)}
	}
	call.TimeoutMs = 0
	if left > 0 {
		call.TimeoutMs = max(1, left.Milliseconds())
	}
	if err := m.enqueue(f, call); err != nil {
		m.release(f)
		return nil, err
	}
	return f, nil
}

// wait waits for the reply and ends the flight. It also ends the flight when left (0: no limit)
// has passed or ctx ends. If patience is above 0 and passes first, wait returns underWay =
// true, and the flight continues.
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
		return nil, fromContext(abandoned), false
	}
	return reply, e, false
}

// outcome returns the reply or error of the flight and ends it.
func (m *mux) outcome(f *flight) (*almanacv1.StreamReply, *Error) {
	reply, err := f.reply, f.err
	m.release(f)
	if err != nil {
		return nil, err
	}
	if e := reply.GetError(); e != nil {
		rejected := fromProto(e)
		if rejected.Reason == ReasonUnauthenticated {
			m.server.loginRejected(m)
		}
		return nil, rejected
	}
	return reply, nil
}

// unresponsive says whether the server has sent no reply to any call since the flight began.
func (m *mux) unresponsive(f *flight) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.received == f.receivedAtStart
}

// abandon ends a call without waiting for its reply and returns the error for its caller. It
// returns nil if the reply has arrived meanwhile.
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
			Message: fmt.Sprintf("the request has %d bytes", size),
			Remedy:  "a request has at most 16 MiB: split it",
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
		if e := checkText(call); e != nil {
			return e
		}
		return &Error{Reason: ReasonInvalid, Message: "the request cannot be encoded: " + err.Error(), cause: err}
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
		for was := int64(-1); was != m.load.frame.Load(); { // callers that are about to call can join the frame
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
			if err := m.stream.SendMsg(f); err != nil {
				if !errors.Is(err, io.EOF) { // the receiver gets the real error
					m.fail(fromStatus(err))
				}
				return
			}
		}
	}
}

func (m *mux) receive() {
	var completed []*flight
	for {
		response := new(almanacv1.StreamResponse)
		if err := m.stream.RecvMsg(response); err != nil {
			e := fromStatus(err)
			if errors.Is(err, io.EOF) {
				e = &Error{Reason: ReasonUnavailable, Message: "the server ended the stream", cause: err}
			}
			m.fail(e)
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
				continue // its caller gave up
			}
			delete(m.inFlight, reply.GetId())
			f.reply = reply
			completed = append(completed, f)
		}
		m.mu.Unlock()
		for i, f := range completed { // without mu, which they need for their next calls
			f.done <- struct{}{}
			completed[i] = nil
		}
	}
}

// fail ends the stream and all its calls. A call that was never given to the stream fails as not
// sent. So does an unanswered call if the server is stopping, because a stopping server answers
// every call that it has accepted, and if the server had no room for the stream. The outcome of all
// other calls is unknown.
func (m *mux) fail(e *Error) {
	m.cancel()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err != nil {
		return
	}
	m.err = e
	close(m.ended)
	rejected := e.Reason == ReasonUninitialized || e.Reason == ReasonBusy && m.received == 0
	for id, f := range m.inFlight {
		delete(m.inFlight, id)
		c := *e
		c.notSent = f.frame > m.sent || e.Reason == reasonStopped || rejected
		c.lost = !c.notSent
		if !rejected && c.Reason != ReasonClosed && c.Reason != ReasonUnimplemented {
			c.Reason = ReasonUnavailable // the error of the stream says nothing about a single call
		}
		f.err = &c
		f.done <- struct{}{}
	}
	m.waiting = nil
	m.load.frame.Store(0)
}

// failure returns the error for a call that cannot be sent because the stream has ended; nil while
// the stream lives.
func (m *mux) failure() *Error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.failureLocked()
}

// failureLocked is failure for those who hold mu.
func (m *mux) failureLocked() *Error {
	if m.err == nil {
		return nil
	}
	e := *m.err
	e.notSent = true
	return &e
}

// live returns the shared stream, or nil if there is none now. Each call asks for it, so it takes
// no lock.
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

// openStream returns the shared stream and opens it if necessary. The caller has connected to the
// server before.
func (s *server) openStream() (*mux, *Error) {
	s.opening.Lock()
	defer s.opening.Unlock()
	if m := s.live(); m != nil {
		return m, nil
	}
	m, err := openMux(s)
	if err == nil {
		s.mux.Store(m)
		s.auth.onRenewal(func(left time.Duration) {
			if s.mux.CompareAndSwap(m, nil) { // later calls open another stream, which proves the new login
				time.AfterFunc(left/2, func() { m.fail(errClosed("the stream of an earlier login")) })
			}
		})
	}
	return m, err
}

// frameCodec sends frames as they are, because they are encoded already, and decodes replies as
// usual.
type frameCodec struct{}

// Name implements encoding.CodecV2. The bytes are protobuf.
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

// framePool gets a frame back once the transport has sent it.
type framePool struct{ f *frame }

// Get implements mem.BufferPool. Nobody calls it.
func (framePool) Get(n int) *[]byte {
	b := make([]byte, n)
	return &b
}

// Put implements mem.BufferPool.
func (p framePool) Put(*[]byte) {
	if cap(p.f.bytes) > frameBytes {
		return // too large to keep
	}
	p.f.bytes, p.f.calls = p.f.bytes[:0], 0
	frames.Put(p.f)
}
