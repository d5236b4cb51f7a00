package mux

import (
	"sync"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
)

// A frame is a batch of calls in one stream message. A frame is full when it reaches either of
// these limits. A node executes no call before its whole frame has arrived, so large frames would
// leave the links between nodes idle while they cross a slow one.
const (
	frameCalls = 512
	frameBytes = 16 << 10
)

// maxPooledBytes is the size of the largest buffer that is kept for reuse.
const maxPooledBytes = 1 << 20

// frame is an encoded StreamRequest.
type frame struct {
	bytes []byte
	calls int
}

var frames = sync.Pool{New: func() any { return new(frame) }}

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
	if cap(p.f.bytes) > maxPooledBytes {
		return // the buffer is too large to keep in the pool
	}
	p.f.bytes, p.f.calls = p.f.bytes[:0], 0
	frames.Put(p.f)
}
