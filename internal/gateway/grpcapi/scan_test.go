package grpcapi

import (
	"errors"
	"io"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A scan sends its revision first, then its chunks, and ends with the router's error.
func TestScan(t *testing.T) {
	for _, want := range []error{nil, fault.New(fault.Compacted, "gone")} {
		kvs := almanacv1.NewKVClient(serve(t, &routes{broken: want}, Limits{}))
		stream, err := kvs.Scan(testContext(t), &almanacv1.ScanRequest{Start: []byte("k"), ChunkBytes: 1 << 30})
		if err != nil {
			t.Fatal(err)
		}
		for i := range 4 {
			chunk, err := stream.Recv()
			if err != nil || chunk.Revision != 9 || len(chunk.Kvs) != min(i, 1) {
				t.Fatal(chunk, err)
			}
			for _, kv := range chunk.Kvs {
				if string(kv.Key) != "k" || kv.ModRevision != maxChunkBytes {
					t.Errorf("got %v", kv)
				}
			}
		}
		if _, err = stream.Recv(); want == nil && !errors.Is(err, io.EOF) {
			t.Error(err)
		} else if want != nil {
			wantReason(t, err, fault.Compacted)
		}
	}
}

func TestBadScans(t *testing.T) {
	kvs := almanacv1.NewKVClient(serve(t, &routes{}, Limits{}))
	for _, test := range []struct {
		r    *almanacv1.ScanRequest
		want fault.Kind
	}{
		{&almanacv1.ScanRequest{Keyspace: "x"}, fault.NotFound},
		{&almanacv1.ScanRequest{Start: []byte("b"), End: []byte("a")}, fault.Invalid},
		{&almanacv1.ScanRequest{Revision: 1 << 63}, fault.Invalid},
		{&almanacv1.ScanRequest{Start: make([]byte, 5000)}, fault.TooLarge},
	} {
		stream, err := kvs.Scan(testContext(t), test.r)
		if err == nil {
			_, err = stream.Recv()
		}
		wantReason(t, err, test.want)
	}
}
