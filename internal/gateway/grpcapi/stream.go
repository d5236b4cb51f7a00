package grpcapi

import (
	"context"
	"errors"
	"io"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These are the limits of a frame of replies.
const (
	maxFrameReplies = 512
	maxFrameBytes   = 1 << 20
)

// maxCallsPerBatch is how many calls the reader begins at most before it sends the replies to those that
// are done.
const maxCallsPerBatch = 64

// kvStream is a KV stream. Its reader goroutine reads frames. It only begins calls that need no
// waiting, which are most gets and puts. It passes the others to workers. There are never more
// workers than calls in flight. A worker stays for the next call, because its stack has already
// grown.
//
// A call is in flight until its reply is sent. If there are too many calls, or they use too
// much memory, the reader stops reading, and flow control tells the client.
//
// A goroutine that finds replies waiting, while no other is sending, sends them, together with
// all replies that others add meanwhile. Sending may block. While the reader begins the calls of a
// frame, it holds back all replies, so that those to calls that are done at once share a frame.
type kvStream struct {
	kv            *kvServer
	stream        almanacv1.KV_StreamServer
	memory        *admission.MemoryLimiter // this stream's share of the node's memory for requests
	work          chan *almanacv1.StreamCall
	maxReplyBytes int // largest reply that the client takes, in bytes

	mu       sync.Mutex
	changed  sync.Cond // signals that calls or bytes fell, or that err or ending was set
	replies  []reply   // replies to send
	oracleMS int64     // the oracle's time to send; 0: none
	sending  bool
	holding  bool  // the reader will send the replies that others leave
	calls    int   // number in flight
	bytes    int   // size of the calls in flight and their replies
	idle     int   // number of workers that wait for a call
	err      error // why the stream is broken; then replies are dropped
	ending   bool  // begin no more calls
}

// reply is the reply to a call, with its size.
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
		work:          make(chan *almanacv1.StreamCall, s.limits.StreamCalls),
		maxReplyBytes: limit,
	}
	k.changed.L = &k.mu
	stop := context.AfterFunc(stream.Context(), func() { k.fail(stream.Context().Err()) })
	defer stop()
	timer := time.NewTimer(k.sendOracleTime()) // the first frame tells the time
	defer timer.Stop()
	read := make(chan error, 1)
	go func() {
		defer close(k.work)
		read <- k.read()
	}()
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

// sendOracleTime tells the client the oracle's time, for its request ids, and returns when to do so again.
func (k *kvStream) sendOracleTime() time.Duration {
	now := k.kv.oracle.OracleTime()
	if now == 0 { // the node has just started, or the system range has no leader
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

// drain begins no more calls. It waits until all calls in flight are answered or the stream is
// broken.
func (k *kvStream) drain() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.ending = true
	k.changed.Broadcast()
	for k.calls > 0 {
		k.changed.Wait()
	}
}

// read begins calls until the client half-closes the stream. It returns an error if the stream
// breaks.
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

// start begins some calls, and then sends the replies to those that are done.
func (k *kvStream) start(calls []*almanacv1.StreamCall) error {
	ctx := k.kv.authorizer.Found(k.stream.Context()) // it may wait
	k.mu.Lock()
	defer k.mu.Unlock()
	k.holding = true
	defer k.release()
	for _, call := range calls {
		if err := k.admit(weight(call)); err != nil {
			return err
		}
		waited := !k.holding
		k.mu.Unlock()
		if waited { // and meanwhile he may have lost rights
			ctx = k.kv.authorizer.Found(k.stream.Context())
		}
		if !k.begin(ctx, call) {
			k.submitToWorker(call)
		}
		k.mu.Lock()
	}
	return nil
}

// release sends the replies that the reader has held back. Another goroutine sends those that come
// meanwhile, so that the reader can go on. mu is held.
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

// admit waits until there is room for another call. mu is held.
func (k *kvStream) admit(weight int) error {
	limits := k.kv.limits
	for k.err == nil && !k.ending &&
		k.calls > 0 && (k.calls >= limits.StreamCalls || k.bytes+weight > limits.StreamBytes) {
		if k.holding {
			k.release() // which makes room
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

// begin starts a call that needs no worker. It returns false if the call needs one.
func (k *kvStream) begin(ctx context.Context, call *almanacv1.StreamCall) bool {
	timeout := callTimeout(call)
	if timeout < router.ShortestBegun {
		return false
	}
	admitted := k.memory.Begin()
	if err := admitted.Hold(callBytes + 2*weight(call)); err != nil {
		k.complete(call, admitted, &almanacv1.StreamReply{}, err)
		return true
	}
	ctx, begun := admission.With(ctx, admitted), false
	if err := k.kv.authorizeCall(ctx, call); err != nil && !plant.On(plant.BegunUnchecked) {
		k.complete(call, admitted, &almanacv1.StreamReply{}, err)
		return true
	}
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		begun = k.kv.beginGet(ctx, timeout, r.Get, func(resp *almanacv1.GetResponse, err error) {
			k.complete(call, admitted, &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Get{Get: resp}}, err)
		})
	case *almanacv1.StreamCall_Put:
		begun = k.kv.beginPut(ctx, timeout, r.Put, func(resp *almanacv1.PutResponse, err error) {
			k.complete(call, admitted, &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Put{Put: resp}}, err)
		})
	case *almanacv1.StreamCall_Publish:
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

// complete queues the reply to a call that begin started. It does not block.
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

// submitToWorker passes a call to a worker.
func (k *kvStream) submitToWorker(call *almanacv1.StreamCall) {
	k.mu.Lock()
	spawn := k.idle == 0
	if !spawn {
		k.idle--
	}
	k.mu.Unlock()
	k.work <- call // does not block: the channel has room for all calls in flight
	if spawn {
		go k.serve()
	}
}

// serve is a worker. It answers calls until the stream ends.
func (k *kvStream) serve() {
	for call := range k.work {
		admitted := k.memory.Begin()
		k.finish(call, admitted, k.kv.execute(k.stream.Context(), admitted, call))
	}
}

// finish queues the reply of a worker and sends all queued replies, unless another goroutine is
// sending.
func (k *kvStream) finish(call *almanacv1.StreamCall, admitted *admission.Call, m *almanacv1.StreamReply) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.queue(call, admitted, m) {
		k.send()
	}
	k.idle++
}

// queue adds a reply to be sent. If it returns true, the caller must call send. mu is held.
func (k *kvStream) queue(call *almanacv1.StreamCall, admitted *admission.Call, m *almanacv1.StreamReply) bool {
	m.Id = call.GetId()
	own := replyWeight(m)
	if own > k.maxReplyBytes {
		m.Response = &almanacv1.StreamReply_Error{
			Error: k.kv.message(apimsg.TooLarge("the call was carried out, but its answer", own, k.maxReplyBytes)),
		}
		own = replyWeight(m)
	}
	k.replies = append(k.replies, reply{message: m, size: own, totalSize: own + weight(call), call: admitted})
	k.bytes += own
	if k.sending || k.holding {
		return false
	}
	k.sending = true
	return true
}

// sendLater is send for a goroutine of its own.
func (k *kvStream) sendLater() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.send()
}

// send sends replies until none are left or the reader holds them back. mu is held. Only the
// goroutine that set sending calls it.
func (k *kvStream) send() {
	k.mu.Unlock()
	runtime.Gosched() // lets calls that are about to finish join the frame
	k.mu.Lock()
	for k.hasPending() && !k.holding {
		k.sendFrame()
	}
	k.sending = false
}

// hasPending says whether there is anything to send. mu is held.
func (k *kvStream) hasPending() bool { return len(k.replies) > 0 || k.oracleMS != 0 }

// sendFrame sends one frame of replies. mu is held, but not meanwhile.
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

// take returns the replies for the next frame. mu is held.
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

// maxTimeout is the longest timeout of a call. It prevents an overflow.
const maxTimeout = 24 * time.Hour

// callTimeout returns how long a call may take.
func callTimeout(call *almanacv1.StreamCall) time.Duration {
	if ms := call.GetTimeoutMs(); ms > 0 && ms < maxTimeout.Milliseconds() {
		return time.Duration(ms) * time.Millisecond
	}
	return maxTimeout
}

// execute runs a call and returns its reply.
func (s *kvServer) execute(
	ctx context.Context, admitted *admission.Call, call *almanacv1.StreamCall,
) *almanacv1.StreamReply {
	if err := admitted.Hold(callBytes + 2*weight(call)); err != nil {
		return &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Error{Error: s.message(err)}}
	}
	ctx = admission.With(ctx, admitted)
	if timeout := callTimeout(call); timeout < maxTimeout {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	reply := &almanacv1.StreamReply{}
	err := s.authorizeCall(ctx, call)
	if err != nil {
		reply.Response = &almanacv1.StreamReply_Error{Error: s.message(err)}
		return reply
	}
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		var resp *almanacv1.GetResponse
		resp, err = s.get(ctx, r.Get)
		reply.Response = &almanacv1.StreamReply_Get{Get: resp}
	case *almanacv1.StreamCall_Range:
		var resp *almanacv1.RangeResponse
		resp, err = s.scan(ctx, r.Range)
		reply.Response = &almanacv1.StreamReply_Range{Range: resp}
	case *almanacv1.StreamCall_Put:
		var resp *almanacv1.PutResponse
		resp, err = s.put(ctx, r.Put)
		reply.Response = &almanacv1.StreamReply_Put{Put: resp}
	case *almanacv1.StreamCall_Delete:
		var resp *almanacv1.DeleteResponse
		resp, err = s.delete(ctx, r.Delete)
		reply.Response = &almanacv1.StreamReply_Delete{Delete: resp}
	case *almanacv1.StreamCall_Txn:
		var resp *almanacv1.TxnResponse
		resp, err = s.txn(ctx, r.Txn)
		reply.Response = &almanacv1.StreamReply_Txn{Txn: resp}
	case *almanacv1.StreamCall_Begin:
		var resp *almanacv1.BeginResponse
		resp, err = s.txns.begin(ctx)
		reply.Response = &almanacv1.StreamReply_Begin{Begin: resp}
	case *almanacv1.StreamCall_Commit:
		var resp *almanacv1.CommitResponse
		resp, err = s.txns.commitTxn(ctx, r.Commit)
		reply.Response = &almanacv1.StreamReply_Commit{Commit: resp}
	case *almanacv1.StreamCall_Turn:
		var resp *almanacv1.TurnResponse
		resp, err = s.txns.reserve(ctx, r.Turn)
		reply.Response = &almanacv1.StreamReply_Turn{Turn: resp}
	case *almanacv1.StreamCall_Publish:
		var resp *almanacv1.PublishResponse
		resp, err = s.publisher.publish(ctx, r.Publish)
		reply.Response = &almanacv1.StreamReply_Publish{Publish: resp}
	}
	if err != nil {
		reply.Response = &almanacv1.StreamReply_Error{Error: s.message(err)}
	}
	return reply
}

// authorizeCall says why a call may not be made; nil if it may.
func (s *kvServer) authorizeCall(ctx context.Context, call *almanacv1.StreamCall) error {
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		return s.authorize(ctx, almanacv1.KV_Get_FullMethodName, r.Get)
	case *almanacv1.StreamCall_Range:
		return s.authorize(ctx, almanacv1.KV_Range_FullMethodName, r.Range)
	case *almanacv1.StreamCall_Put:
		return s.authorize(ctx, almanacv1.KV_Put_FullMethodName, r.Put)
	case *almanacv1.StreamCall_Delete:
		return s.authorize(ctx, almanacv1.KV_Delete_FullMethodName, r.Delete)
	case *almanacv1.StreamCall_Txn:
		return s.authorize(ctx, almanacv1.KV_Txn_FullMethodName, r.Txn)
	case *almanacv1.StreamCall_Begin:
		return s.authorize(ctx, almanacv1.Transactions_Begin_FullMethodName, r.Begin)
	case *almanacv1.StreamCall_Commit:
		return s.authorize(ctx, almanacv1.Transactions_Commit_FullMethodName, r.Commit)
	case *almanacv1.StreamCall_Turn:
		return s.authorize(ctx, almanacv1.Transactions_Turn_FullMethodName, r.Turn)
	case *almanacv1.StreamCall_Publish:
		return s.authorize(ctx, almanacv1.Events_Publish_FullMethodName, r.Publish)
	}
	return fault.New(fault.Invalid, "the call has no request that this version knows")
}

// callBytes is about how much memory a worker needs.
const callBytes = 8 << 10

// callWeight is about how much memory a call needs besides its contents.
const callWeight = 256

// publishedWeight is about the size of the answer for a published event, without an error.
const publishedWeight = 64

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
		}
		return n
	}
	return callWeight + proto.Size(call)
}

// replyWeight estimates the size of a reply in bytes, in memory and in a frame.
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
