package httpapi

import (
	"context"
	"io"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A batch is a KV.Stream whose client sends one message. Concurrent calls thus share an HTTP
// request, and each reply is still sent as soon as it is ready, in a frame with a StreamResponse.

func isBatch(r *http.Request) bool {
	return r.URL.Path == almanacv1.KV_Stream_FullMethodName && r.Header.Get("Accept") == framesType
}

// serveBatch executes the calls of the StreamRequest that `fill` reads. Like unary calls, they all
// have time limits, so a batch needs no stream slot.
func (x *exchange) serveBatch(fill func(proto.Message) error) error {
	x.isWrite = true // Only decoding would show whether the calls are all reads.
	var request almanacv1.StreamRequest
	if err := fill(&request); err != nil {
		return err
	}
	if len(request.Calls) == 0 {
		return fault.New(fault.Invalid, "a batch must have at least one call")
	}
	x.w.Header().Set("Content-Type", framesType)
	x.w.Header().Set("X-Accel-Buffering", "no")
	s := x.streams[x.r.URL.Path]
	info := &grpc.StreamServerInfo{FullMethod: x.r.URL.Path, IsClientStream: true, IsServerStream: true}
	stream := &batchStream{exchange: x, calls: request.Calls, unanswered: len(request.Calls)}
	if err := x.opts.Stream(s.service, stream, info, s.handle); !x.bodyStarted {
		return err
	}
	return nil // The client retries any call that has no reply.
}

// batchStream adapts a batch to the handler of KV.Stream.
type batchStream struct {
	*exchange
	grpc.ServerStream // always nil, so the handler must call only the methods defined below

	calls      []*almanacv1.StreamCall // until the handler has received them
	unanswered int
	largeBytes int // the total size of the large values that gets have read
}

// Each reply delays those behind it, so a batch carries only a few large values.
const (
	largeValueBytes = 4 << 10
	maxLargeBytes   = 64 << 10
)

var sendAlone = &almanacv1.StreamReply_Error{Error: &almanacv1.Error{
	Code:    int32(codes.ResourceExhausted),
	Message: "the value is too large to share a response",
	Detail:  &almanacv1.ErrorDetail{Reason: "too_large", Remedy: "send this get in its own request"},
}}

// omitIfLarge replaces the reply to a get with an error if its value exceeds the batch's budget.
func (b *batchStream) omitIfLarge(reply *almanacv1.StreamReply) {
	size := len(reply.GetGet().GetKv().GetValue())
	if size < largeValueBytes {
		return
	}
	b.largeBytes += size
	if b.largeBytes > maxLargeBytes {
		reply.Response = sendAlone
	}
}

// Context implements grpc.ServerStream.
func (b *batchStream) Context() context.Context { return b.r.Context() }

// RecvMsg implements grpc.ServerStream.
func (b *batchStream) RecvMsg(to any) error {
	if b.calls == nil {
		return io.EOF
	}
	to.(*almanacv1.StreamRequest).Calls = b.calls
	b.calls = nil
	return nil
}

// SendMsg implements grpc.ServerStream.
func (b *batchStream) SendMsg(m any) error {
	response := m.(*almanacv1.StreamResponse)
	if len(response.Replies) == 0 {
		return nil // A header has the cluster's time.
	}
	for _, reply := range response.Replies {
		b.omitIfLarge(reply)
	}
	frame, err := marshalFrame(response)
	if err != nil {
		return err
	}
	if _, err := b.Write(frame); err != nil {
		return err
	}
	b.unanswered -= len(response.Replies)
	if b.unanswered == 0 {
		return nil // The last frame shares a packet with the end of the response.
	}
	return b.control.Flush()
}
