package admission

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// writingConn is the address of a connection that reports the progress of its writes.
type writingConn struct {
	net.Addr
	wrote atomic.Int64
	cut   bool
}

func (c *writingConn) Cut(string)              { c.cut = true }
func (c *writingConn) Begun() *atomic.Int64    { return new(atomic.Int64) }
func (c *writingConn) Progress() *atomic.Int64 { return &c.wrote }

func TestWaitsCountAConnectionsWritesAsProgress(t *testing.T) {
	now := time.Unix(1000, 0)
	w, c := &Waits{MaxWait: time.Minute, Now: func() time.Time { return now }}, &writingConn{}
	w.begin(peer.NewContext(t.Context(), &peer.Peer{Addr: c}), &wait{}, "")
	c.wrote.Store(now.Add(50 * time.Second).UnixNano())
	for _, want := range []bool{false, true} {
		now = now.Add(100 * time.Second)
		if w.Sweep(); c.cut != want {
			t.Errorf("at %v, cut = %v", now, c.cut)
		}
	}
}

func TestReplaysLeaveMemoryToOtherCalls(t *testing.T) {
	limiter := &MemoryLimiter{Bytes: NewPool(32 << 20)}
	for limiter.Replays().Begin().Hold(4<<20) == nil {
	}
	if err := limiter.Begin().Hold(4 << 20); err != nil {
		t.Error(err)
	}
}

func TestWaitsDisconnectPacedStreamsOnlyWhileMemoryIsScarce(t *testing.T) {
	now, scarce := time.Unix(1000, 0), false
	w := &Waits{MaxWait: time.Minute, Now: func() time.Time { return now }, Scarce: func() bool { return scarce }}
	c := &writingConn{}
	w.begin(peer.NewContext(t.Context(), &peer.Peer{Addr: c}), &wait{paced: true}, "")
	for _, scarce = range []bool{false, true} {
		now = now.Add(time.Hour)
		if w.Sweep(); c.cut != scarce {
			t.Errorf("with scarce = %v, cut = %v", scarce, c.cut)
		}
	}
}

// queueingStream is like gRPC's: each send waits until the previous message has been written.
type queueingStream struct {
	grpc.ServerStream
	ctx    context.Context
	write  func(bytes int)
	queued mem.BufferSlice
}

func (s *queueingStream) Context() context.Context { return s.ctx }

func (s *queueingStream) SendMsg(m any) (err error) {
	for _, piece := range s.queued {
		s.write(piece.Len())
		piece.Free()
	}
	s.queued, err = codec{encoding.GetCodecV2("proto")}.Marshal(m)
	return err
}

func TestWaitsKeepAStreamWhoseClientReadsSlowly(t *testing.T) {
	for bytesPerSecond, wantCut := range map[int]bool{50_000: false, 100: true} {
		now := time.Unix(1000, 0)
		w, c := &Waits{MaxWait: 30 * time.Second, Now: func() time.Time { return now }}, &writingConn{}
		link := &queueingStream{ctx: peer.NewContext(t.Context(), &peer.Peer{Addr: c}), write: func(bytes int) {
			now = now.Add(time.Duration(bytes/bytesPerSecond) * time.Second)
			w.Sweep()
		}}
		stream := &watchedStream{ServerStream: link, waits: w, queues: true}
		for _, size := range []int{3_900_000, 1} {
			if err := stream.SendMsg(wrapperspb.Bytes(make([]byte, size))); err != nil {
				t.Fatal(err)
			}
		}
		if c.cut != wantCut {
			t.Errorf("at %d bytes per second, cut = %v", bytesPerSecond, c.cut)
		}
	}
}
