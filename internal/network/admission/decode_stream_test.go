package admission

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// withEmptyHeaders returns a request that is much larger once it is decoded.
func withEmptyHeaders(n int) *almanacv1.PublishRequest {
	return &almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{{Headers: slices.Repeat([]*almanacv1.Header{{}}, n)}}}
}

func TestSmallRequestsReserveTheirDecodedSize(t *testing.T) {
	const headers = 100
	request := withEmptyHeaders(headers)
	binary, _ := proto.Marshal(request)
	text, _ := protojson.Marshal(request)
	for name, admit := range map[string]func(*Call) error{
		"gRPC":             func(c *Call) error { return c.Admit(binary, request) },
		"a binary body":    func(c *Call) error { return c.AdmitBody(binary, request, nil) },
		"a JSON body":      func(c *Call) error { return c.AdmitJSON(text, nil) },
		"part of a stream": func(c *Call) error { return c.Hold(NestedBytes(request)) },
	} {
		limiter := &MemoryLimiter{Bytes: NewPool(1 << 20)}
		if err := admit(limiter.Begin()); err != nil || limiter.Bytes.Used() < headers*decodedMessageBytes {
			t.Errorf("%s: %d bytes are reserved, %v", name, limiter.Bytes.Used(), err)
		}
	}
}

// queuedStream receives the requests from a channel, and decodes them as a server does.
type queuedStream struct {
	grpc.ServerStream
	ctx      context.Context
	requests chan proto.Message
}

func (s queuedStream) Context() context.Context { return s.ctx }

func (s queuedStream) RecvMsg(m any) error {
	select {
	case request := <-s.requests:
		b, _ := proto.Marshal(request)
		return codec{encoding.GetCodecV2("proto")}.Unmarshal(mem.BufferSlice{mem.SliceBuffer(b)}, m)
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

func TestStreamsWaitForMemoryToDecodeTheirMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := &MemoryLimiter{Bytes: NewPool(1 << 20)}
		r := &Registrar{MemoryLimiter: limiter, Waits: &Waits{}, Status: func(_ context.Context, e error) error { return e }}
		// open starts a handler that keeps a request with that many headers until its stream ends.
		open := func(headers int) (decoded chan struct{}, end func()) {
			ctx, end := context.WithCancel(t.Context())
			stream := queuedStream{ctx: ctx, requests: make(chan proto.Message, 1)}
			stream.requests <- withEmptyHeaders(headers)
			decoded = make(chan struct{}, 1)
			handle := r.limitDecoding(func(_ any, s grpc.ServerStream) error {
				if s.RecvMsg(&almanacv1.PublishRequest{}) == nil {
					decoded <- struct{}{}
				}
				<-ctx.Done()
				return nil
			})
			go func() { _ = handle(nil, stream) }()
			synctest.Wait()
			return decoded, end
		}
		const most = minStreamDecodeBytes/decodedMessageBytes - 1
		first, endFirst := open(most)
		second, endSecond := open(2 * freeStreamMessages)
		abandoned, abandon := open(2 * freeStreamMessages)
		small, endSmall := open(freeStreamMessages - 1)
		if len(first) != 1 || len(second) != 0 || len(small) != 1 {
			t.Errorf("the streams have decoded %d, %d and %d messages", len(first), len(second), len(small))
		}
		abandon()
		synctest.Wait()
		endFirst()
		<-second
		endSecond()
		endSmall()
		synctest.Wait()
		if used := limiter.decodedStreams().Used(); used != 0 || len(abandoned) != 0 {
			t.Errorf("%d bytes stay reserved, and an ended stream has decoded %d messages", used, len(abandoned))
		}
	})
}
