package client

import (
	"fmt"
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// A scan resumes after lost connections, in both directions, without missing or repeating a key.
func TestScan(t *testing.T) {
	s, c := start(t)
	const keys = 50
	for i := range keys {
		must[uint64](t)(c.KV.Put(t.Context(), fmt.Appendf(nil, "k%02d", i), []byte("v")))
	}
	for _, o := range []ScanOptions{{}, {Reverse: true}, {KeysOnly: true}} {
		n := 0
		for kv, err := range c.KV.Scan(t.Context(), Prefix([]byte("k")), o) {
			want := n
			if o.Reverse {
				want = keys - 1 - n
			}
			if err != nil || string(kv.Key) != fmt.Sprintf("k%02d", want) || o.KeysOnly == (len(kv.Value) > 0) {
				t.Fatalf("%+v, %v after %d keys", kv, err, n)
			}
			if n++; n%20 == 0 {
				s.BreakStreams()
			}
		}
		if n != keys {
			t.Errorf("%+v: %d keys", o, n)
		}
	}
	for kv, err := range c.KV.Scan(t.Context(), From([]byte("k3")), ScanOptions{}) {
		if err != nil || string(kv.Key) != "k30" {
			t.Errorf("%+v, %v", kv, err)
		}
		break // the caller wants no more
	}
	for _, err := range c.KV.Scan(t.Context(), Between([]byte("b"), []byte("a")), ScanOptions{}) {
		if err == nil {
			t.Error("found a key")
		}
	}
}

func TestSpanBounds(t *testing.T) {
	for _, test := range []struct {
		span       Span
		start, end string
	}{
		{Key([]byte("a")), "a", "a\x00"}, {Between([]byte("a"), []byte("b")), "a", "b"}, {From([]byte("a")), "a", ""},
		{Prefix(nil), "", ""}, {Prefix([]byte("a")), "a", "b"}, {Prefix([]byte("a\xff")), "a\xff", "b"},
		{Prefix([]byte("\xff")), "\xff", ""},
	} {
		if start, end := test.span.bounds(); string(start) != test.start || string(end) != test.end {
			t.Errorf("%+v: from %q to %q", test.span, start, end)
		}
	}
}

// Scans decode the server's responses with their own codec.
func FuzzChunk(f *testing.F) {
	b, err := proto.Marshal(&almanacv1.ScanResponse{Revision: 7, Kvs: []*almanacv1.KeyValue{
		{Key: []byte("k"), Value: []byte("v"), CreateRevision: 5, ModRevision: 6, Version: 2, Lease: -3},
		{Key: []byte("l")},
	}})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(b)
	f.Fuzz(func(t *testing.T, b []byte) {
		var got chunk
		var want almanacv1.ScanResponse
		err := chunkCodec{}.Unmarshal(mem.BufferSlice{mem.SliceBuffer(b)}, &got)
		_, _ = decodeKeyValue(b)
		if proto.Unmarshal(b, &want) != nil {
			return // the codec may accept more, such as unknown fields with numbers that are too large
		}
		if err != nil {
			t.Fatalf("%x: %v", b, err)
		}
		again := &almanacv1.ScanResponse{Revision: got.revision}
		for _, kv := range got.kvs {
			again.Kvs = append(again.Kvs, &almanacv1.KeyValue{
				Key: kv.Key, Value: kv.Value, CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision,
				Version: kv.Version, Lease: kv.Lease,
			})
		}
		dropUnknown(&want)
		if !proto.Equal(again, &want) {
			t.Errorf("%x: %v, want %v", b, again, &want)
		}
	})
}

func dropUnknown(r *almanacv1.ScanResponse) {
	r.ProtoReflect().SetUnknown(nil)
	for _, kv := range r.GetKvs() {
		kv.ProtoReflect().SetUnknown(nil)
	}
}
