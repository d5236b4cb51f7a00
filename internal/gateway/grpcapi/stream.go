package grpcapi

import (
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"time"

	"go.opentelemetry.io/otel/trace"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These constants limit how many replies, and how many bytes, fit in one frame. A frame is one
// message of the gRPC stream.
const (
	maxFrameReplies = 512
	maxFrameBytes   = 1 << 20
)

// maxCallsPerBatch is how many calls a stream's reader goroutine can start before it pauses to send
// the replies that are ready.
const maxCallsPerBatch = 64

// kvStream multiplexes many calls over one KV.Stream RPC. Each stream message, called a frame,
// carries a batch of calls or replies.
//
// A reader goroutine receives the frames. The reader itself starts the calls that cannot block,
// such as most gets and puts. It passes all other calls to worker goroutines.
//
// A call is in flight until its reply has been sent. The reader stops reading while the calls in
// flight are too many or use too much memory. gRPC flow control then applies backpressure to the
// client.
//
// There is no dedicated sender goroutine. When a goroutine queues a reply and no send is in
// progress, that goroutine becomes the sender. The sender also sends all replies that are queued in
// the meantime. Sending may block.
//
// While the reader starts the calls of a frame, it holds back all replies. Calls that complete
// immediately thus share one reply frame.
type kvStream struct {
	kv            *kvServer
	stream        almanacv1.KV_StreamServer
	memory        *admission.MemoryLimiter // limits how much of the node's request memory this stream uses
	maxReplyBytes int                      // the client's receive limit

	mu       sync.Mutex
	changed  sync.Cond // signalled when `calls` or `bytes` decreases, and when `err` or `ending` is set
	replies  []reply   // replies waiting to be sent
	oracleMS int64     // the timestamp oracle's time, to be sent in the next frame; 0 if there is none
	sending  bool
	holding  bool        // the reader goroutine is collecting replies for one frame, and will send them itself
	calls    int         // number of calls in flight
	bytes    int         // total size of the calls in flight and their replies
	err      error       // why the stream is broken; once it is set, replies are dropped
	ending   bool        // the stream is draining and starts no more calls
	meter    *auth.Meter // the user's rate limits when the last call started
}

// reply is a queued reply, with the sizes needed for memory accounting.
type reply struct {
	message   *almanacv1.StreamReply
	size      int // size of the reply
	totalSize int // size of the reply and its request
	call      *admission.Call
}

// Stream implements almanacv1.KVServer.
func (s *kvServer) Stream(stream almanacv1.KV_StreamServer) error {
	limit, _, err := apimsg.RecvLimit(stream.Context())
	if err != nil {
		return s.status(err)
	}
	k := &kvStream{
		kv:            s,
		stream:        stream,
		memory:        s.memory.Part(),
		maxReplyBytes: limit,
	}
	k.changed.L = &k.mu
	stop := context.AfterFunc(stream.Context(), func() { k.fail(stream.Context().Err()) })
	defer stop()
	timer := time.NewTimer(k.sendOracleTime()) // send the timestamp oracle's time in the first frame
	defer timer.Stop()
	read := make(chan error, 1)
	go func() { read <- k.read() }()
	for {
		select {
		case <-timer.C:
			timer.Reset(k.sendOracleTime())
		case err := <-read:
			k.drain()
			if err == nil {
				err = k.failure()
			}
			return s.status(err)
		case <-s.stopping.Done():
			k.drain()
			return s.status(errStopping())
		}
	}
}

// sendOracleTime sends the timestamp oracle's current time to the client, which needs it to
// generate request IDs. It returns how long to wait before sending the time again.
func (k *kvStream) sendOracleTime() time.Duration {
	now := k.kv.oracle.OracleTime()
	if now == 0 { // the time is unknown: the node has just started, or the system range has no leader
		return 50 * time.Millisecond
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.oracleMS = now
	if !k.sending && !k.holding {
		k.sending = true
		k.send()
	}
	return 10 * time.Second
}

// drain stops the stream from starting new calls, and waits for the calls in flight. A call ends
// when its reply has been sent, or has been dropped because the stream is broken.
func (k *kvStream) drain() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.ending = true
	k.changed.Broadcast()
	for k.calls > 0 {
		k.changed.Wait()
	}
}

// read receives frames and starts their calls until the client half-closes the stream. It returns
// an error if the stream breaks.
func (k *kvStream) read() error {
	for {
		frame, err := k.stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			k.fail(err)
			return err
		}
		for calls := range slices.Chunk(frame.GetCalls(), maxCallsPerBatch) {
			if err := k.start(calls); err != nil {
				return err
			}
		}
	}
}

// start starts a batch of calls, and then sends the replies of the calls that have already
// completed.
func (k *kvStream) start(calls []*almanacv1.StreamCall) error {
	ctx := k.kv.authorizer.WithCaller(k.stream.Context()) // may block, so call it before locking mu
	meter := k.kv.authorizer.MeterOf(ctx)
	k.mu.Lock()
	defer k.mu.Unlock()
	k.holding, k.meter = true, meter
	defer k.release()
	for _, call := range calls {
		if err := k.admit(weight(call)); err != nil {
			return err
		}
		waited := !k.holding
		k.mu.Unlock()
		if waited { // the caller's permissions may have changed during the wait
			ctx = k.kv.authorizer.WithCaller(k.stream.Context())
		}
		if err := admitRate(meter, call); err != nil {
			k.complete(call, k.memory.Begin(), &almanacv1.StreamReply{}, err)
		} else if !k.begin(ctx, call) {
			k.submitToWorker(call)
		}
		k.mu.Lock()
	}
	return nil
}

// release sends one frame of the replies that the reader goroutine has held back. If more replies
// remain, a new goroutine sends them, so that the reader can continue. The caller must hold mu.
func (k *kvStream) release() {
	k.holding = false
	if k.sending || !k.hasPending() {
		return
	}
	k.sending = true
	k.sendFrame()
	if k.sending = k.hasPending(); k.sending {
		go k.sendLater()
	}
}

// admit waits until the stream's limits allow another call of the given size. The caller must hold
// mu.
func (k *kvStream) admit(weight int) error {
	limits := k.kv.limits
	for k.err == nil && !k.ending &&
		k.calls > 0 && (k.calls >= limits.StreamCalls || k.bytes+weight > limits.StreamBytes) {
		if k.holding {
			k.release() // sending the held-back replies frees capacity
		} else {
			k.changed.Wait()
		}
	}
	if k.err != nil {
		return k.err
	}
	if k.ending {
		return errStopping()
	}
	k.calls++
	k.bytes += weight
	return nil
}

// begin starts a call without blocking. It returns false if the call needs a worker instead.
func (k *kvStream) begin(ctx context.Context, call *almanacv1.StreamCall) bool {
	timeout := callTimeout(call)
	if timeout < router.MinAsyncTimeout {
		return false
	}
	admitted := k.memory.Begin()
	if err := admitted.Hold(callBytes + 2*weight(call)); err != nil {
		k.complete(call, admitted, &almanacv1.StreamReply{}, err)
		return true
	}
	ctx, begun := admission.With(traced(ctx, call), admitted), false
	// denied responds to the call, unless the caller is permitted to make it.
	denied := func(method string, request any) bool {
		err := k.kv.authorize(ctx, method, request)
		if err != nil {
			k.complete(call, admitted, &almanacv1.StreamReply{}, err)
		}
		return err != nil
	}
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		if denied(almanacv1.KV_Get_FullMethodName, r.Get) {
			return true
		}
		begun = k.kv.beginGet(ctx, timeout, r.Get, func(resp *almanacv1.GetResponse, err error) {
			k.complete(call, admitted, &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Get{Get: resp}}, err)
		})
	case *almanacv1.StreamCall_Put:
		if denied(almanacv1.KV_Put_FullMethodName, r.Put) {
			return true
		}
		begun = k.kv.beginPut(ctx, timeout, r.Put, func(resp *almanacv1.PutResponse, err error) {
			k.complete(call, admitted, &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Put{Put: resp}}, err)
		})
	case *almanacv1.StreamCall_Publish:
		if denied(almanacv1.Events_Publish_FullMethodName, r.Publish) {
			return true
		}
		begun = k.kv.publisher.beginPublish(ctx, timeout, r.Publish, func(resp *almanacv1.PublishResponse, err error) {
			k.complete(call, admitted, &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Publish{Publish: resp}},
				err)
		})
	}
	if !begun {
		admitted.Leave()
	}
	return begun
}

// complete queues the reply to a call that was started by kvStream.begin. It does not block.
func (k *kvStream) complete(call *almanacv1.StreamCall, admitted *admission.Call, m *almanacv1.StreamReply, err error) {
	if err != nil {
		m.Response = &almanacv1.StreamReply_Error{Error: k.kv.message(err)}
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.queue(call, admitted, m) {
		go k.sendLater()
	}
}

// submitToWorker executes a call in another goroutine.
func (k *kvStream) submitToWorker(call *almanacv1.StreamCall) {
	k.kv.workers.run(func() {
		admitted := k.memory.Begin()
		k.finish(call, admitted, k.kv.execute(k.stream.Context(), admitted, call))
	})
}

// finish queues the reply to a call that a worker has executed. If no other goroutine is sending,
// finish then sends all queued replies.
func (k *kvStream) finish(call *almanacv1.StreamCall, admitted *admission.Call, m *almanacv1.StreamReply) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.queue(call, admitted, m) {
		k.send()
	}
}

// queue adds a reply to the send queue. If it returns true, no other goroutine is sending, and the
// caller must call k.send. The caller must hold mu.
func (k *kvStream) queue(call *almanacv1.StreamCall, admitted *admission.Call, m *almanacv1.StreamReply) bool {
	m.Id = call.GetId()
	own := replyWeight(m)
	if own > k.maxReplyBytes {
		m.Response = &almanacv1.StreamReply_Error{
			Error: k.kv.message(apimsg.TooLarge("the call was executed, but its response", own, k.maxReplyBytes)),
		}
		own = replyWeight(m)
	}
	if m.GetError() == nil {
		k.meter.ChargeBytes(own - callWeight)
	}
	k.replies = append(k.replies, reply{message: m, size: own, totalSize: own + weight(call), call: admitted})
	k.bytes += own
	if k.sending || k.holding {
		return false
	}
	k.sending = true
	return true
}

// sendLater locks mu and calls k.send. Run it in a new goroutine.
func (k *kvStream) sendLater() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.send()
}

// send sends the queued replies until the queue is empty. It stops early if the reader goroutine
// sets k.holding, which means that the reader is collecting replies for one frame. The caller must
// hold mu, and must be the goroutine that set k.sending.
func (k *kvStream) send() {
	k.mu.Unlock()
	runtime.Gosched() // yield, so that calls that are about to finish can join this frame
	k.mu.Lock()
	for k.hasPending() && !k.holding {
		k.sendFrame()
	}
	k.sending = false
}

// hasPending reports whether there is anything to send: replies, or an update of the timestamp
// oracle's time. The caller must hold mu.
func (k *kvStream) hasPending() bool { return len(k.replies) > 0 || k.oracleMS != 0 }

// sendFrame sends one frame of replies. The caller must hold mu, which is released during the send.
func (k *kvStream) sendFrame() {
	batch := k.take()
	frame := &almanacv1.StreamResponse{OracleMs: k.oracleMS, Replies: make([]*almanacv1.StreamReply, len(batch))}
	k.oracleMS = 0
	if k.err == nil {
		k.mu.Unlock()
		for i := range batch {
			frame.Replies[i] = batch[i].message
		}
		err := k.stream.Send(frame)
		k.mu.Lock()
		if k.err == nil {
			k.err = err
		}
	}
	for i := range batch {
		k.bytes -= batch[i].totalSize
		batch[i].call.Leave()
	}
	k.calls -= len(batch)
	k.changed.Broadcast()
}

// take dequeues the replies for the next frame. The caller must hold mu.
func (k *kvStream) take() []reply {
	n, size := 0, 0
	for n < len(k.replies) && n < maxFrameReplies && (n == 0 || size+k.replies[n].size <= maxFrameBytes) {
		size += k.replies[n].size
		n++
	}
	batch := k.replies[:n:n]
	if k.replies = k.replies[n:]; len(k.replies) == 0 {
		k.replies = nil
	}
	return batch
}

func (k *kvStream) fail(err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.err == nil {
		k.err = err
	}
	k.changed.Broadcast()
}

func (k *kvStream) failure() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.err
}

// maxTimeout is the longest timeout that a call can have. The limit prevents an overflow when
// milliseconds are converted to a Duration.
const maxTimeout = 24 * time.Hour

// callTimeout returns how long a call may take.
func callTimeout(call *almanacv1.StreamCall) time.Duration {
	if ms := call.GetTimeoutMs(); ms > 0 && ms < maxTimeout.Milliseconds() {
		return time.Duration(ms) * time.Millisecond
	}
	return maxTimeout
}

// traced returns a context with the span of a call. The node's stream interceptor has started that
// span and stored it in the call, if the call is sampled.
func traced(ctx context.Context, call *almanacv1.StreamCall) context.Context {
	if call.Traceparent == "" {
		return ctx
	}
	return trace.ContextWithSpanContext(ctx, spans.Parse(call.Traceparent).WithRemote(false))
}

// execute runs a call synchronously and returns its reply.
func (s *kvServer) execute(
	ctx context.Context, admitted *admission.Call, call *almanacv1.StreamCall,
) *almanacv1.StreamReply {
	if err := admitted.Hold(callBytes + 2*weight(call) + listBytes(call)); err != nil {
		return &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Error{Error: s.message(err)}}
	}
	ctx = admission.With(traced(ctx, call), admitted)
	if timeout := callTimeout(call); timeout < maxTimeout {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	reply := &almanacv1.StreamReply{}
	var err error
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		m := &almanacv1.StreamReply_Get{}
		m.Get, err = serveCall(ctx, s, almanacv1.KV_Get_FullMethodName, r.Get, s.get)
		reply.Response = m
	case *almanacv1.StreamCall_Range:
		m := &almanacv1.StreamReply_Range{}
		m.Range, err = serveCall(ctx, s, almanacv1.KV_Range_FullMethodName, r.Range, s.scan)
		reply.Response = m
	case *almanacv1.StreamCall_Put:
		m := &almanacv1.StreamReply_Put{}
		m.Put, err = serveCall(ctx, s, almanacv1.KV_Put_FullMethodName, r.Put, s.put)
		reply.Response = m
	case *almanacv1.StreamCall_Delete:
		m := &almanacv1.StreamReply_Delete{}
		m.Delete, err = serveCall(ctx, s, almanacv1.KV_Delete_FullMethodName, r.Delete, s.delete)
		reply.Response = m
	case *almanacv1.StreamCall_Txn:
		m := &almanacv1.StreamReply_Txn{}
		m.Txn, err = serveCall(ctx, s, almanacv1.KV_Txn_FullMethodName, r.Txn, s.txn)
		reply.Response = m
	case *almanacv1.StreamCall_Begin:
		m := &almanacv1.StreamReply_Begin{}
		m.Begin, err = serveCall(ctx, s, almanacv1.Transactions_Begin_FullMethodName, r.Begin, s.txns.begin)
		reply.Response = m
	case *almanacv1.StreamCall_Commit:
		m := &almanacv1.StreamReply_Commit{}
		m.Commit, err = serveCall(ctx, s, almanacv1.Transactions_Commit_FullMethodName, r.Commit, s.txns.commitTxn)
		reply.Response = m
	case *almanacv1.StreamCall_Turn:
		m := &almanacv1.StreamReply_Turn{}
		m.Turn, err = serveCall(ctx, s, almanacv1.Transactions_Turn_FullMethodName, r.Turn, s.txns.reserve)
		reply.Response = m
	case *almanacv1.StreamCall_Publish:
		m := &almanacv1.StreamReply_Publish{}
		m.Publish, err = serveCall(ctx, s, almanacv1.Events_Publish_FullMethodName, r.Publish, s.publisher.publish)
		reply.Response = m
	default:
		err = fault.New(fault.Invalid,
			"the call is empty or has a request type that this server version does not support")
	}
	if err != nil {
		reply.Response = &almanacv1.StreamReply_Error{Error: s.message(err)}
	}
	return reply
}

// serveCall passes a request to its handler, if the caller may call the equivalent unary method.
func serveCall[Request, Response any](
	ctx context.Context, s *kvServer, method string, r *Request,
	handle func(context.Context, *Request) (*Response, error),
) (*Response, error) {
	if err := s.authorize(ctx, method, r); err != nil {
		return nil, err
	}
	return handle(ctx, r)
}

// callBytes is the approximate memory that a worker goroutine uses to execute a call, in bytes.
const callBytes = 8 << 10

// callWeight is the approximate memory overhead of a call beyond its contents, in bytes.
const callWeight = 256

// publishedWeight is the approximate size in bytes of the result for one published event, not
// counting any error.
const publishedWeight = 64

// admitRate applies a user's rate limits to a call. It avoids proto.Size where it can, which is
// slow compared with a get.
func admitRate(m *auth.Meter, call *almanacv1.StreamCall) error {
	if m == nil || call.GetPublish() != nil { // the weight of events is much more than their size
		return m.Admit(call)
	}
	return m.AdmitBytes(weight(call) - callWeight)
}

// weight estimates the memory that a call needs, in bytes.
func weight(call *almanacv1.StreamCall) int {
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		return callWeight + len(r.Get.GetKey())
	case *almanacv1.StreamCall_Put:
		return callWeight + len(r.Put.GetKey()) + len(r.Put.GetValue())
	case *almanacv1.StreamCall_Publish:
		n := callWeight
		for _, e := range r.Publish.GetEvents() {
			contents := len(e.GetPayload()) + len(e.GetMessageId()) + len(e.GetOrderingKey()) + headerBytes(e)
			n += timeline.Weight(contents, len(e.GetHeaders()))
			if guard := e.GetOnlyIf(); guard != nil {
				n += proto.Size(guard) + admission.NestedBytes(guard)
			}
		}
		return n
	}
	return callWeight + proto.Size(call)
}

// listBytes estimates the memory for the nested messages of a call that its weight leaves out.
func listBytes(call *almanacv1.StreamCall) int {
	if call.GetPublish() != nil {
		return 0
	}
	return admission.NestedBytes(call)
}

// replyWeight estimates the size of a reply in bytes. The same estimate serves for memory
// accounting and for the frame size.
func replyWeight(m *almanacv1.StreamReply) int {
	switch r := m.GetResponse().(type) {
	case *almanacv1.StreamReply_Get:
		return callWeight + len(r.Get.GetKv().GetKey()) + len(r.Get.GetKv().GetValue())
	case *almanacv1.StreamReply_Put:
		if r.Put.GetPrevKv() == nil {
			return callWeight
		}
	case *almanacv1.StreamReply_Publish:
		failed := 0
		for _, p := range r.Publish.GetResults() {
			failed += proto.Size(p.GetError())
		}
		return callWeight + publishedWeight*len(r.Publish.GetResults()) + failed
	}
	return callWeight + proto.Size(m)
}
