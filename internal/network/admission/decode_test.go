package admission

import (
	"bytes"
	"testing"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// The input is repeated until it is large enough to be counted.
func FuzzUnmarshal(f *testing.F) {
	seed, _ := proto.Marshal(&almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{{Headers: []*almanacv1.Header{{}}}}})
	f.Add(seed)
	f.Add([]byte{0x12, 0x05, 0x01})
	f.Fuzz(func(t *testing.T, b []byte) {
		b = bytes.Repeat(b, uncountedRequestBytes/max(len(b), 1)+1)
		request, limiter := &almanacv1.PublishRequest{}, &MemoryLimiter{Bytes: NewPool(1 << 30)}
		in := &incoming{message: request, memory: limiter.Begin()}
		if (codec{encoding.GetCodecV2("proto")}).Unmarshal(mem.BufferSlice{mem.SliceBuffer(b)}, in) != nil {
			return
		}
		decoded := len(request.Events)
		for _, e := range request.Events {
			decoded += len(e.Headers)
		}
		if held := limiter.Bytes.Used(); held < int64(decoded*decodedMessageBytes) {
			t.Errorf("%d messages were decoded with %d bytes", decoded, held)
		}
	})
}

func TestCodecRefusesRequestBeforeDecodingIt(t *testing.T) {
	b, _ := proto.Marshal(&almanacv1.PutRequest{Value: make([]byte, 1000)})
	limiter := &MemoryLimiter{Bytes: NewPool(1 << 20)}
	limiter.Bytes.Hold(1<<20 - len(b))
	request := &almanacv1.PutRequest{}
	in := &incoming{message: request, memory: limiter.Begin()}
	err := codec{encoding.GetCodecV2("proto")}.Unmarshal(mem.BufferSlice{mem.SliceBuffer(b)}, in)
	if err != nil || in.rejected == nil || request.Value != nil {
		t.Errorf("decoded %d bytes, with the error %v and the rejection %v", len(request.Value), err, in.rejected)
	}
}

func TestAdmitCountsTheElementsOfLists(t *testing.T) {
	for _, request := range []proto.Message{
		&almanacv1.KeyspacesCreateRequest{SplitAt: make([][]byte, 100_000)},
		&almanacv1.JobSelector{States: make([]almanacv1.JobState, 200_000)},
	} {
		limiter := &MemoryLimiter{Bytes: NewPool(1 << 20)}
		encoded, _ := proto.Marshal(request)
		if limiter.Begin().Admit(encoded, request) == nil {
			t.Errorf("a %T was admitted with %d bytes", request, limiter.Bytes.Used())
		}
	}
}

func TestHTTPBodiesShareThePoolOfHeaders(t *testing.T) {
	limiter := &MemoryLimiter{Bytes: NewPool(4 << 20), Headers: NewPool(10 << 20)}
	admit := func(headers int) (*Call, error) {
		event := &almanacv1.NewEvent{Headers: make([]*almanacv1.Header, headers)}
		request := &almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{event}}
		body, _ := proto.Marshal(request)
		call := limiter.Begin()
		return call, call.AdmitBody(body, request)
	}
	first, err := admit(60_000)
	if err != nil {
		t.Fatal(err)
	}
	second, err := admit(60_000)
	second.Leave()
	if fault.KindOf(err) != fault.Busy {
		t.Errorf("a second body gets %v", err)
	}
	first.Leave()
	large, err := admit(100_000)
	large.Leave()
	if used := limiter.Headers.Used() + limiter.Bytes.Used(); fault.KindOf(err) != fault.TooLarge || used != 0 {
		t.Errorf("a larger body gets %v, and %d bytes stay reserved", err, used)
	}
}
