package client

import (
	"bytes"
	"context"
	"iter"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// KeyVersion is one version of a key. If Deleted is true, only the fields Key and ModRevision of
// the embedded KeyValue are set.
type KeyVersion struct {
	KeyValue
	Deleted bool
	Written time.Time
}

// History iterates over the retained versions of a key, newest first. A deletion also counts as a
// version.
func (kv *KV) History(ctx context.Context, key []byte) iter.Seq2[KeyVersion, error] {
	key = bytes.Clone(key)
	return func(yield func(KeyVersion, error) bool) {
		// The first page is small, because most callers need only a few versions.
		r := &almanacv1.HistoryRequest{Keyspace: kv.keyspace, Key: key, Limit: 20}
		for p := transport.Ordinary; ; p = transport.Continuing {
			a, response := transport.Call{Pool: kv.c.pool, Patience: p}, new(almanacv1.HistoryResponse)
			if err := a.Unary(ctx, almanacv1.KV_History_FullMethodName, r, response); err != nil {
				yield(KeyVersion{}, err)
				return
			}
			for _, v := range response.GetVersions() {
				r.BeforeRevision = v.GetRevision()
				x := KeyVersion{
					KeyValue: KeyValue{Key: bytes.Clone(key), ModRevision: v.GetRevision()},
					Deleted:  v.GetDeleted(),
					Written:  time.UnixMilli(v.GetWrittenMs()),
				}
				if !x.Deleted {
					x.KeyValue = keyValue(v.GetKv())
				}
				if !yield(x, nil) {
					return
				}
			}
			if !response.GetMore() {
				return
			}
			r.Limit = 1000
		}
	}
}
