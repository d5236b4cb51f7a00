package admission

import (
	"slices"
	"testing"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

func FuzzUnmarshal(f *testing.F) {
	seed, _ := proto.Marshal(&almanacv1.PublishRequest{Events: []*almanacv1.NewEvent{{Headers: []*almanacv1.Header{{}}}}})
	f.Add(seed)
	f.Add([]byte{0x12, 0x05, 0x01})
	f.Fuzz(func(t *testing.T, b []byte) {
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

func TestOneTrustedBatchAtATimeMayExceedItsLimitWithHeaders(t *testing.T) {
	for name, admit := range map[string]func(*Call, proto.Message, func() bool) error{
		"binary": func(c *Call, m proto.Message, trusted func() bool) error {
			body, _ := proto.Marshal(m)
			return c.AdmitBody(body, m, trusted)
		},
		"JSON": func(c *Call, m proto.Message, trusted func() bool) error {
			body, _ := protojson.Marshal(m)
			return c.AdmitJSON(body, trusted)
		},
	} {
		limiter := &MemoryLimiter{Bytes: NewPool(12 << 20), Headers: NewPool(10 << 20)}
		var calls []*Call
		want := func(kind fault.Kind, trusted bool, events, headersEach int) {
			t.Helper()
			event := &almanacv1.NewEvent{Headers: slices.Repeat([]*almanacv1.Header{{Name: "h"}}, headersEach)}
			request := &almanacv1.PublishRequest{Events: slices.Repeat([]*almanacv1.NewEvent{event}, events)}
			call := limiter.Begin()
			calls = append(calls, call)
			if err := admit(call, request, func() bool { return trusted }); fault.KindOf(err) != kind {
				t.Errorf("%s, %d events with %d headers: got %v, want %v", name, events, headersEach, err, kind)
			}
		}
		want(fault.TooLarge, false, 1, 60_000)
		want(fault.TooLarge, true, 1, 100_000)
		want(fault.TooLarge, true, 60_000, 0)
		want(0, true, 1, 60_000)
		want(fault.Busy, true, 1, 60_000)
		want(0, false, 1, 15_000) // An ordinary batch does not wait for the large one.
		for _, call := range calls {
			call.Leave()
		}
		if used := limiter.Headers.Used() + limiter.Bytes.Used(); used != 0 {
			t.Errorf("%s: %d bytes stay reserved", name, used)
		}
	}
}
