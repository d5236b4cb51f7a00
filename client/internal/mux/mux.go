// Package mux batches the small calls to one server on a shared gRPC stream. It matches replies to
// calls, and knows which calls a broken stream has sent. It neither retries nor chooses servers.
package mux

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// maxCallBytes is the documented size limit of a request, plus room for framing. The client rejects
// a larger call itself, because the server would end the shared stream and so fail other calls too.
const maxCallBytes = 16<<20 + 64<<10

// Env connects a Mux to its server. The values outlive the Mux, which ends at its first failure.
type Env struct {
	Conn      grpc.ClientConnInterface
	Redials   *atomic.Uint64 // after each increase, the Mux continues on a new stream
	Responses *atomic.Uint64 // the Mux counts the frames that it receives
	Proxied   *atomic.Bool   // the Mux sets it if it detects a proxy
	NextFrame *atomic.Int64  // the Mux stores the number of calls in the frame that it will send next

	ObserveTime   func(ms int64) // receives the cluster's time
	LoginRejected func(*Mux)     // called for each call that fails as unauthenticated
}

// Mux multiplexes many calls over one gRPC stream. Each caller encodes its call into the next
// outgoing frame, so the calls that arrive while a frame is being sent are batched into the
// following one. The mux does not retain the caller's buffers. It has two goroutines, a sender and
// a receiver, which live as long as the stream.
//
// Behind a proxy, the sender replaces the stream from time to time (see wire.ProxyBodyBytes). The
// old stream keeps its receiver until its calls have completed.
type Mux struct {
	stream  *muxStream // owned by the sender
	cancel  context.CancelFunc
	env     Env
	wake    chan struct{} // signals the sender that frames are waiting
	ended   chan struct{} // closed once err is set
	flights sync.Pool     // pool of flight values, each of which holds the state of one call

	mu       sync.Mutex
	waiting  []*frame
	inFlight map[uint64]*Flight // by call ID
	lastID   uint64
	sent     uint64        // number of frames given to the stream; frames are numbered from 1
	frames   uint64        // number of frames created
	received uint64        // number of responses received
	draining int           // number of replaced streams that may still have calls in flight
	err      *rpcerr.Error // why the stream ended; nil while it is open
}

// muxStream is one gRPC stream of a mux.
type muxStream struct {
	grpc.ClientStream
	connection uint64 // Env.Redials when the stream was opened
	sentBytes  int    // owned by the sender
	replaced   bool   // protected by Mux.mu
}

func openMuxStream(ctx context.Context, env *Env) (*muxStream, error) {
	desc := &grpc.StreamDesc{StreamName: "Stream", ServerStreams: true, ClientStreams: true}
	connection := env.Redials.Load()
	stream, err := env.Conn.NewStream(ctx, desc, almanacv1.KV_Stream_FullMethodName, grpc.ForceCodecV2(frameCodec{}))
	return &muxStream{ClientStream: stream, connection: connection}, err
}

// Flight is the state of one in-flight call. Idle flight values are reused through Mux.flights.
type Flight struct {
	id    uint64
	frame uint64
	done  chan struct{} // signalled when reply or err is set
	// fires at the call's deadline, or when the caller wants to check on the call; created lazily
	timer *time.Timer
	reply *almanacv1.StreamReply
	err   *rpcerr.Error
}

// alarm starts the call's timer so that it fires after d, and returns the timer's channel.
func (f *Flight) alarm(d time.Duration) <-chan time.Time {
	if f.timer == nil {
		f.timer = time.NewTimer(d)
	} else {
		f.timer.Reset(d)
	}
	return f.timer.C
}

// release resets f, the state of a finished call, and returns it to the pool.
func (m *Mux) release(f *Flight) {
	if f.timer != nil {
		f.timer.Stop()
	}
	f.reply, f.err = nil, nil
	m.flights.Put(f)
}

// Open opens the gRPC stream that the calls to a server share. An error means that no call has been
// sent.
func Open(env Env) (*Mux, *rpcerr.Error) {
	ctx, cancel := context.WithCancel(context.Background())
	stream, err := openMuxStream(ctx, &env)
	if err != nil {
		cancel()
		return nil, rpcerr.MarkNotSent(rpcerr.FromStatus(err))
	}
	m := &Mux{
		stream: stream, cancel: cancel, env: env,
		wake: make(chan struct{}, 1), ended: make(chan struct{}), inFlight: make(map[uint64]*Flight),
	}
	go m.send(ctx)
	go m.receive(stream)
	return m, nil
}

// Begin sends a call, with the timeout `left`; 0 means no limit. It overwrites the call's ID,
// timeout and trace context, and encodes the call before it returns. The caller must pass the
// result to Wait or Cancel.
func (m *Mux) Begin(ctx context.Context, left time.Duration, call *almanacv1.StreamCall) (*Flight, *rpcerr.Error) {
	f, ok := m.flights.Get().(*Flight)
	if !ok {
		f = &Flight{done: make(chan struct{}, 1)}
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

// Wait waits for the reply to the call f, and then releases f for reuse. The argument `left` is the
// timeout; 0 means no limit. If the timeout expires or ctx ends, wait abandons the call.
//
// If checkInterval is positive and elapses first, wait returns early with its last result set to
// true. The call then stays in flight.
func (m *Mux) Wait(
	ctx context.Context, f *Flight, left, checkInterval time.Duration,
) (reply *almanacv1.StreamReply, e *rpcerr.Error, inFlight bool) {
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
	reply, e = m.Outcome(f)
	if abandoned != nil {
		return nil, rpcerr.FromContext(abandoned), false
	}
	return reply, e, false
}

// Outcome returns the reply or the error of the completed call f, and releases f for reuse.
func (m *Mux) Outcome(f *Flight) (*almanacv1.StreamReply, *rpcerr.Error) {
	reply, err := f.reply, f.err
	m.release(f)
	if err != nil {
		return nil, err
	}
	if e := reply.GetError(); e != nil {
		failed := rpcerr.FromProto(e)
		if failed.Reason == rpcerr.ReasonUnauthenticated {
			m.env.LoginRejected(m)
		}
		return nil, failed
	}
	return reply, nil
}

// Done receives one value when the call has completed. The receiver must then call [Mux.Outcome].
func (f *Flight) Done() <-chan struct{} { return f.done }

// Cancel abandons the call f, and releases it for reuse. Both results are nil, unless the call has
// completed in the meantime.
func (m *Mux) Cancel(f *Flight) (*almanacv1.StreamReply, *rpcerr.Error) {
	_ = m.abandon(f, context.Canceled)
	return m.Outcome(f)
}

// abandon stops waiting for the call f, and returns the given error. If the call has completed in
// the meantime, it returns nil instead.
func (m *Mux) abandon(f *Flight, cause error) error {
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
func (m *Mux) enqueue(f *Flight, call *almanacv1.StreamCall) *rpcerr.Error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.failureLocked(); e != nil {
		return e
	}
	m.lastID++
	call.Id = m.lastID
	size := proto.Size(call)
	if size > maxCallBytes {
		return &rpcerr.Error{
			Reason:  rpcerr.ReasonTooLarge,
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
		return rpcerr.Wrap(err, &rpcerr.Error{
			Reason: rpcerr.ReasonInvalid, Message: "the request cannot be encoded: " + err.Error(),
		})
	}
	into.bytes = encoded
	into.calls++
	m.env.NextFrame.Store(int64(into.calls))
	f.id, f.frame = call.Id, m.frames
	m.inFlight[f.id] = f
	select {
	case m.wake <- struct{}{}:
	default:
	}
	return nil
}

func (m *Mux) send(ctx context.Context) {
	for {
		select {
		case <-m.wake:
		case <-ctx.Done():
			return
		}
		// Before sending the frame, let other goroutines run so that they can add their calls to
		// it. Repeat until the frame stops growing.
		for was := int64(-1); was != m.env.NextFrame.Load(); {
			was = m.env.NextFrame.Load()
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
				m.env.NextFrame.Store(0)
			}
			m.sent++
			m.mu.Unlock()
			if f.calls == 0 {
				continue
			}
			if err := m.sendFrame(ctx, f); err != nil {
				if !errors.Is(err, io.EOF) { // on io.EOF, the receiving goroutine gets the actual error
					m.Fail(rpcerr.FromStatus(err))
				}
				return
			}
		}
	}
}

// sendFrame sends a frame, on a new stream if a proxy might not forward it on the current one, or
// if that uses a replaced connection.
func (m *Mux) sendFrame(ctx context.Context, f *frame) error {
	size := wire.MessageHeaderBytes + len(f.bytes)
	reconnected := m.stream.connection != m.env.Redials.Load()
	if reconnected || (m.env.Proxied.Load() && m.stream.sentBytes+size > wire.ProxyBodyBytes) {
		m.mu.Lock()
		m.stream.replaced = true
		m.draining++
		m.mu.Unlock()
		_ = m.stream.CloseSend() // The server ends the stream after its last reply.
		next, err := openMuxStream(ctx, &m.env)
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
func (m *Mux) streamEnded(stream *muxStream, err error) {
	if !errors.Is(err, io.EOF) {
		m.Fail(rpcerr.FromStatus(err))
		return
	}
	m.mu.Lock()
	expected := stream.replaced
	if expected {
		m.draining--
	}
	m.mu.Unlock()
	if !expected {
		m.Fail(rpcerr.Wrap(err, &rpcerr.Error{
			Reason: rpcerr.ReasonUnavailable, Message: "the server ended the stream",
		}))
	}
}

func (m *Mux) receive(stream *muxStream) {
	if wire.ViaProxy(stream) {
		m.env.Proxied.Store(true)
	}
	var completed []*Flight
	for {
		response := new(almanacv1.StreamResponse)
		if err := stream.RecvMsg(response); err != nil {
			m.streamEnded(stream, err)
			return
		}
		if ms := response.GetOracleMs(); ms != 0 {
			m.env.ObserveTime(ms)
		}
		m.env.Responses.Add(1)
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

// Fail ends the stream and fails all its calls. A call is marked as not sent, and so is safe to
// retry, in three cases:
//   - Its frame was never written to the stream.
//   - The server is shutting down. Such a server replies to every call that it has accepted.
//   - The server rejected the stream itself, because it is at capacity or not initialized.
//
// The outcome of all other calls is unknown.
func (m *Mux) Fail(e *rpcerr.Error) {
	m.cancel()
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.err != nil {
		return
	}
	if m.draining > 0 && e.Reason != rpcerr.ReasonClosed {
		// The error of one stream does not prove that the calls on the others had no effect.
		e = rpcerr.Wrap(e.Unwrap(), &rpcerr.Error{
			Reason: rpcerr.ReasonUnavailable, Message: e.Message, Remedy: e.Remedy,
		})
	}
	m.err = e
	close(m.ended)
	refused := e.Reason == rpcerr.ReasonUninitialized || e.Reason == rpcerr.ReasonBusy && m.received == 0
	for id, f := range m.inFlight {
		delete(m.inFlight, id)
		c := *e
		switch {
		case f.frame > m.sent || e.Reason == rpcerr.ReasonStopped || refused:
			rpcerr.MarkNotSent(&c)
		case e.Reason != rpcerr.ReasonUnimplemented:
			rpcerr.MarkUnknown(&c)
		}
		if !refused && c.Reason != rpcerr.ReasonClosed && c.Reason != rpcerr.ReasonUnimplemented {
			// The stream failed as a whole, so its reason says nothing about this call.
			c.Reason = rpcerr.ReasonUnavailable
		}
		f.err = &c
		f.done <- struct{}{}
	}
	m.waiting = nil
	m.env.NextFrame.Store(0)
}

// Ended is closed once the Mux has failed.
func (m *Mux) Ended() <-chan struct{} { return m.ended }

// Failure returns nil while the stream is open. After the stream has ended, it returns the error
// with which new calls must fail.
func (m *Mux) Failure() *rpcerr.Error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.failureLocked()
}

// failureLocked is like failure, but the caller must hold mu.
func (m *Mux) failureLocked() *rpcerr.Error {
	if m.err == nil {
		return nil
	}
	e := *m.err
	if e.Reason == rpcerr.ReasonInvalid { // another call was at fault
		e.Reason = rpcerr.ReasonUnavailable
	}
	return rpcerr.MarkNotSent(&e)
}
