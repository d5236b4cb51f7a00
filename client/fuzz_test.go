package client

import (
	"testing"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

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
