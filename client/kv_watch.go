package client

import (
	"bytes"
	"context"
	"iter"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// WatchOptions are the settings of a watch.
type WatchOptions struct {
	// FromRevision is the first revision whose changes the watch yields. To continue after a read,
	// pass the read's revision plus one. 0 means that the watch starts now.
	FromRevision uint64
	// Prev requests the version that each change replaced.
	Prev bool
	// Progress, if not nil, is called with a revision up to which the watch has yielded every
	// change: when the watch has started, after its changes, and every 5 s while there are none.
	Progress func(revision uint64)
}

// KeyChange is a put or a delete of one key.
type KeyChange struct {
	KeyValue      // for a delete, only Key and ModRevision are set
	Deleted  bool // the change deleted the key
	// Prev is the version that the change replaced. It is nil if the key did not exist, or if
	// WatchOptions.Prev is not set.
	Prev *KeyValue
}

// Watch iterates over the changes of a span of keys, ordered by revision and then by key, until
// ctx ends. It yields each change once. Once it has started, it outlasts failed nodes and outages
// of the cluster. If the watch itself fails, the iterator yields the error and stops. The reason is
// then ReasonCompacted if the keyspace no longer has the history that the watch needs.
func (kv *KV) Watch(ctx context.Context, span Span, o WatchOptions) iter.Seq2[KeyChange, error] {
	return func(yield func(KeyChange, error) bool) {
		w := keyWatch{
			request:  &almanacv1.WatchRequest{Keyspace: kv.keyspace, FromRevision: o.FromRevision, PrevKv: o.Prev},
			progress: o.Progress, yield: yield,
		}
		w.request.Start, w.request.End = span.bounds()
		for {
			w.failures++
			e := kv.c.pool.Resume(ctx, retry.Idempotent, func(s *transport.Server) (bool, *Error) {
				return transport.Streamed(ctx, almanacv1.NewKVClient(s.Conn).Watch, w.request, w.take)
			})
			if e == nil {
				return
			}
			resumable := w.request.StartedAt != 0 && retry.Transient(e) && kv.c.pool.Options.RetryFor >= 0
			if ctx.Err() == nil && (resumable || kv.c.pool.ShouldRelogin(e, w.failures)) {
				e = kv.c.pool.Pause(ctx, w.failures, e)
			}
			if e != nil {
				yield(KeyChange{}, e)
				return
			}
		}
	}
}

// keyWatch is the state of a watch.
type keyWatch struct {
	request  *almanacv1.WatchRequest // resumes the watch
	progress func(uint64)
	yield    func(KeyChange, error) bool
	// lastKey and lastRevision identify the last change that was yielded. A watch resumes at the
	// start of a revision, and so may receive some of its changes again.
	lastKey      []byte
	lastRevision uint64
	failures     int // rounds of attempts since the last response
}

// take yields the changes of a response, and reports whether the watch continues.
func (w *keyWatch) take(r *almanacv1.WatchResponse) bool {
	if w.failures = 0; w.request.StartedAt == 0 {
		w.request.StartedAt = r.GetStartedAt()
	}
	for _, m := range r.GetChanges() {
		c := KeyChange{KeyValue: keyValue(m.GetKv()), Deleted: m.GetDeleted(), Prev: keyValuePointer(m.GetPrevKv())}
		if c.ModRevision == w.lastRevision && bytes.Compare(c.Key, w.lastKey) <= 0 {
			continue
		}
		w.lastRevision, w.lastKey = c.ModRevision, append(w.lastKey[:0], c.Key...)
		if !w.yield(c, nil) {
			return false
		}
	}
	w.request.FromRevision = max(w.request.FromRevision, r.GetRevision()+1)
	if w.progress != nil {
		w.progress(r.GetRevision())
	}
	return true
}
