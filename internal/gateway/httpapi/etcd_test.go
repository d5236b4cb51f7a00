package httpapi

import (
	"bytes"
	"errors"
	"io"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func FuzzDecodeEtcdRequests(f *testing.F) {
	f.Add([]byte(`{"create_request":{"key":"YQ==","filters":["NOPUT"]}}` + "\n" + `{"cancelRequest":{"watch_id":1}}`))
	f.Add([]byte(`{"progress_request":{}} [`))
	f.Fuzz(func(t *testing.T, body []byte) {
		next := decodeEtcdRequests(bytes.NewReader(body), 100)
		for range len(body) + 1 {
			err := next(&pb.WatchRequest{})
			if kind := fault.KindOf(err); errors.Is(err, io.EOF) || kind == fault.Invalid || kind == fault.TooLarge {
				return
			} else if err != nil {
				t.Fatal(err)
			}
		}
		t.Fatal("the body has more requests than bytes")
	})
}
