package client

import (
	"bytes"
	"cmp"
	"context"
	"iter"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// Tx is the transaction that [Client.Update] passes to its callback. It reads keys from one
// snapshot and sees its own writes. Changes to keys and events are buffered until the commit. A Tx
// is not safe for concurrent use, and is valid only until the callback returns.
type Tx struct {
	*transaction
	keyspace string
}

// transaction holds the state of one attempt to run a transaction. Tx.WithKeyspace returns further
// Tx values that share this state.
type transaction struct {
	c            *Client
	snapshot     uint64 // the read revision; 0 before the first read
	reads        []*almanacv1.RangeRequest
	partialScans []*almanacv1.RangeRequest // the requested spans of scans that the caller stopped early
	known        map[txKey]bool            // the individual keys that are already in the read set
	writes       map[txKey]*almanacv1.TxnItem
	eventOps     []txEventOp // buffered operations on events
	holds        []func()    // each function stops the automatic extension of ack deadlines
	onCommit     []func(CommitResult)
	invalid      *Error // why the transaction cannot commit; nil if it can
	readErr      error  // the error of the last failed read; see readFailed
	ended        bool
	ofJob        bool // a worker runs the transaction for a job that it holds

	request  *almanacv1.RequestId      // the request ID with which this attempt commits
	first    *almanacv1.RequestId      // the request ID of the transaction's first attempt; nil during that attempt
	reserved []*almanacv1.RangeRequest // the spans that the transaction has reserved
}

type txKey struct{ keyspace, key string }

// Update runs f in a serializable transaction with optimistic concurrency control, and returns the
// commit revision. f reads keys from a snapshot and buffers changes to keys and events. Update then
// commits those changes atomically, provided that nothing in the read set has changed.
//
// If another writer has changed the read set, Update retries f until the context ends. f may
// therefore run several times, and must have no side effects other than through the Tx. If f
// returns an error, or the context ends before f returns, Update writes nothing and returns that
// error.
//
// The reads and the commit are also retried until the context ends, unless [Options] sets RetryFor
// or ConnectFor. Options.Timeout limits the whole Update if the context has no deadline.
//
// The keys may be in any keyspaces (see [Tx.WithKeyspace]), and the events in any topics.
func (c *Client) Update(ctx context.Context, f func(*Tx) error) (revision uint64, err error) {
	ctx, cancel := c.pool.WithTimeout(ctx)
	defer cancel()
	return c.update(ctx, false, f)
}

// updateForJob is like Update, but does not apply Options.Timeout to the transaction as a whole.
// The timeout still applies to each call, none of which waits in the client's window.
func (c *Client) updateForJob(ctx context.Context, f func(*Tx) error) (uint64, error) {
	return c.update(ctx, true, f)
}

func (c *Client) update(ctx context.Context, ofJob bool, f func(*Tx) error) (uint64, error) {
	var last *transaction
	for n := 0; ; n++ {
		t := &transaction{
			c: c, known: map[txKey]bool{}, writes: map[txKey]*almanacv1.TxnItem{}, request: &almanacv1.RequestId{},
			ofJob: ofJob,
		}
		if last != nil {
			t.first = cmp.Or(last.first, last.request)
		}
		if n >= reserveAfter {
			// Ignore a failure to reserve the keys. This attempt then runs optimistically, as the
			// earlier attempts did.
			_ = t.reserve(ctx, c.KV, last.touched(n > reserveAfter))
		}
		last = t
		revision, err := t.run(ctx, f)
		if err != nil && outdated(t.readErr) {
			err = t.readErr // report the read's error, even if f returned a different one
		}
		if !outdated(err) {
			return revision, err
		}
		if e := c.pool.Pause(ctx, n, rpcerr.FromStatus(err)); e != nil {
			return 0, e
		}
	}
}

// outdated reports whether a read or a commit failed because the transaction's snapshot is too old.
func outdated(err error) bool {
	reason := ReasonOf(err)
	return reason == ReasonConflict || reason == ReasonCompacted
}

// run makes one attempt of the transaction: it calls f and commits. Afterwards, it releases any
// reserved keys and stops extending the ack deadlines of events. This cleanup runs even if f
// panics.
func (t *transaction) run(ctx context.Context, f func(*Tx) error) (uint64, error) {
	defer func() {
		t.ended = true
		for _, stop := range t.holds {
			stop()
		}
		t.releaseReservation()
	}()
	if err := f(&Tx{transaction: t}); err != nil {
		return 0, err
	}
	return t.commit(ctx)
}

// Revision returns a revision that includes every write acknowledged before the call. Reads that
// pass this revision to [At] all see the same snapshot, on any node.
func (c *Client) Revision(ctx context.Context) (uint64, error) { return c.KV.revision(ctx) }

func (kv *KV) revision(ctx context.Context) (uint64, error) {
	reply, err := kv.roundTrip(ctx, nil, Auto, nil,
		&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Begin{Begin: &almanacv1.BeginRequest{}}})
	return reply.GetBegin().GetSnapshot(), err
}

// kv returns the KV through which the transaction calls the cluster.
func (t *transaction) kv(keyspace string) *KV {
	// The calls that wait for the reserved keys may fill the client's window.
	urgent := t.ofJob || len(t.reserved) > 0 || slices.ContainsFunc(t.eventOps, func(op txEventOp) bool {
		return op.item.GetAck() != nil
	})
	return &KV{c: t.c, keyspace: keyspace, patience: transport.Transactional, urgent: urgent}
}

// WithKeyspace returns a Tx that belongs to the same transaction but operates on another keyspace.
// An empty name means the default keyspace. If you publish an event with a guard condition through
// the returned Tx, the guard also reads this keyspace by default.
func (tx *Tx) WithKeyspace(name string) *Tx {
	if name == "default" {
		name = "" // use one name for the default keyspace, so that the read and write sets agree
	}
	return &Tx{tx.transaction, name}
}

// Get returns a key as the transaction sees it, or nil if the key does not exist. If the
// transaction itself has written the key, the revision fields of the result are 0, because the
// write is not committed yet.
func (tx *Tx) Get(ctx context.Context, key []byte) (*KeyValue, error) {
	if tx.ended {
		return nil, rpcerr.Closed("the transaction")
	}
	k := txKey{tx.keyspace, string(key)}
	if w := tx.writes[k]; w != nil {
		return written(w), nil
	}
	kv, err := tx.read(ctx, key)
	if err != nil {
		tx.readFailed(err)
		return nil, err
	}
	if !tx.known[k] {
		tx.known[k] = true
		tx.reads = append(tx.reads, &almanacv1.RangeRequest{Keyspace: tx.keyspace, Key: bytes.Clone(key)})
	}
	return kv, nil
}

// read reads a key at the transaction's snapshot. If the transaction has no snapshot yet, the same
// request obtains one, which saves a round trip.
func (tx *Tx) read(ctx context.Context, key []byte) (*KeyValue, error) {
	kv := tx.kv(tx.keyspace)
	if tx.snapshot != 0 {
		return kv.Get(ctx, key, atSnapshot(tx.snapshot))
	}
	res, err := kv.Txn(ctx, Txn{Then: []Op{OpRange(Key(key), RangeOptions{})}})
	if err != nil {
		return nil, err
	}
	tx.snapshot = res.Revision
	if found := res.Results[0].Range.KVs; len(found) > 0 {
		return &found[0], nil
	}
	return nil, nil
}

// Scan iterates in order over all keys of a span, as the transaction sees them. o.Revision must be
// 0. If the scan fails, the iterator yields the error and stops.
//
// The loop body is allowed to write keys. The scan returns each key's current value, and skips
// deleted keys. It does not return keys that the loop body creates, so the loop always ends. As an
// exception, it does return a key that the transaction deleted before the scan and that the loop
// body recreates.
func (tx *Tx) Scan(ctx context.Context, span Span, o ScanOptions) iter.Seq2[KeyValue, error] {
	return func(yield func(KeyValue, error) bool) {
		if o.Revision != 0 {
			yield(KeyValue{}, &Error{
				Reason:  ReasonInvalid,
				Message: "a scan in a transaction must not specify a revision",
				Remedy:  "leave ScanOptions.Revision at 0: the transaction reads at its own snapshot",
			})
			return
		}
		if err := tx.begin(ctx); err != nil {
			yield(KeyValue{}, err)
			return
		}
		at := o
		at.Revision = tx.snapshot
		start, end := span.bounds()
		own, behind := tx.within(start, end), func(a, b string) bool { return a > b }
		if o.Reverse {
			slices.Reverse(own)
			behind = func(a, b string) bool { return a < b }
		}
		read := &almanacv1.RangeRequest{Keyspace: tx.keyspace, Key: start, End: end, ToEnd: len(end) == 0}
		tx.reads = append(tx.reads, read)
		give := func(key string, kv *KeyValue) bool {
			if w := tx.writes[txKey{tx.keyspace, key}]; w != nil {
				if kv = written(w); kv == nil {
					return true
				}
				if o.KeysOnly {
					kv.Value = nil
				}
			}
			if yield(*kv, nil) {
				return true
			}
			tx.partialScans = append(tx.partialScans, proto.CloneOf(read))
			// Narrow the read set to the part of the span that was actually read.
			if o.Reverse {
				read.Key = []byte(key)
			} else {
				read.End, read.ToEnd = append([]byte(key), 0), false
			}
			return false
		}
		for kv, err := range tx.kv(tx.keyspace).Scan(ctx, span, at) {
			if err != nil {
				tx.readFailed(err)
				yield(KeyValue{}, err)
				return
			}
			key := string(kv.Key)
			for ; len(own) > 0 && !behind(own[0], key); own = own[1:] {
				if own[0] != key && !give(own[0], nil) {
					return
				}
			}
			if !give(key, &kv) {
				return
			}
		}
		for _, key := range own {
			if !give(key, nil) {
				return
			}
		}
	}
}

// Put buffers a write until the commit. It copies the arguments `key` and `value`. It fails only if
// the transaction has ended.
func (tx *Tx) Put(key, value []byte) error {
	return tx.write(key, &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Put{Put: &almanacv1.PutRequest{
		Keyspace: tx.keyspace, Key: bytes.Clone(key), Value: bytes.Clone(value),
	}}})
}

// Delete deletes all keys in a span, as the transaction sees them.
func (tx *Tx) Delete(ctx context.Context, span Span) error {
	if err := checkDelete(span.deleteRequest()); err != nil {
		return err
	}
	if !span.prefix && !span.toEnd && len(span.end) == 0 {
		return tx.delete(span.key)
	}
	var found [][]byte
	for kv, err := range tx.Scan(ctx, span, ScanOptions{KeysOnly: true}) {
		if err != nil {
			return err
		}
		found = append(found, kv.Key)
	}
	for _, key := range found {
		if err := tx.delete(key); err != nil {
			return err
		}
	}
	return nil
}

func (tx *Tx) delete(key []byte) error {
	return tx.write(key, &almanacv1.TxnItem{
		Item: &almanacv1.TxnItem_Delete{Delete: &almanacv1.DeleteRequest{Keyspace: tx.keyspace, Key: bytes.Clone(key)}},
	})
}

func (tx *Tx) write(key []byte, item *almanacv1.TxnItem) error {
	if tx.ended {
		return rpcerr.Closed("the transaction")
	}
	tx.writes[txKey{tx.keyspace, string(key)}] = item
	return nil
}

// within returns the keys in [start, end) that the transaction has put or deleted, in key order.
func (tx *Tx) within(start, end []byte) (own []string) {
	for k := range tx.writes {
		if k.keyspace == tx.keyspace && k.key >= string(start) && (len(end) == 0 || k.key < string(end)) {
			own = append(own, k.key)
		}
	}
	slices.Sort(own)
	return own
}

// written returns a copy of the key and value of a buffered write, or nil if the write is a delete.
func written(w *almanacv1.TxnItem) *KeyValue {
	if put := w.GetPut(); put != nil {
		return &KeyValue{Key: bytes.Clone(put.GetKey()), Value: bytes.Clone(put.GetValue())}
	}
	return nil
}

// readFailed records the error of a read in t.readErr. It keeps an earlier error if this read never
// started because the context had already ended. The earlier error is more useful, because it may
// explain why the context timed out.
func (t *transaction) readFailed(err error) {
	if t.readErr == nil || !rpcerr.NeverStarted(err) {
		t.readErr = err
	}
}

// begin makes sure that the transaction has a snapshot.
func (t *transaction) begin(ctx context.Context) (err error) {
	if t.ended {
		return rpcerr.Closed("the transaction")
	}
	if t.snapshot == 0 {
		if t.snapshot, err = t.kv("").revision(ctx); err != nil {
			t.readFailed(err)
		}
	}
	return err
}

// commit sends the read set and the buffered changes to the cluster. A read-only transaction sends
// nothing, because all its reads came from one consistent snapshot.
func (t *transaction) commit(ctx context.Context) (uint64, error) {
	if t.invalid != nil {
		return 0, t.invalid
	}
	if len(t.writes)+len(t.eventOps) == 0 {
		return t.committed(&almanacv1.CommitResponse{Revision: t.snapshot}), nil
	}
	if err := ctx.Err(); err != nil {
		return 0, rpcerr.FromContext(err)
	}
	order := slices.SortedFunc(maps.Keys(t.writes), func(a, b txKey) int {
		if c := strings.Compare(a.keyspace, b.keyspace); c != 0 {
			return c
		}
		return strings.Compare(a.key, b.key)
	})
	r := &almanacv1.CommitRequest{RequestId: t.request, Reads: t.reads}
	if len(t.reads) > 0 {
		r.Snapshot = t.snapshot
	}
	// Put the event operations first, so that their indexes in r.Items and t.eventOps match. If the
	// server rejects an operation, it reports the index in r.Items. That index can then serve as
	// Refusal.Call without conversion.
	for i := range t.eventOps {
		noteCancels(ctx, t.eventOps[i].item.GetCancel().GetEvents()...)
		r.Items = append(r.Items, t.eventOps[i].item)
	}
	for _, k := range order {
		r.Items = append(r.Items, t.writes[k])
	}
	var first txKey
	if len(order) > 0 {
		first = order[0]
	}
	call := &almanacv1.StreamCall{Request: &almanacv1.StreamCall_Commit{Commit: r}}
	reply, err := t.kv(first.keyspace).roundTrip(ctx, r.RequestId, Leader, []byte(first.key), call)
	if err != nil {
		for _, op := range t.eventOps {
			t.c.forgetDeletedQueue(op.item.GetPublish().GetTopic(), err)
		}
		return 0, err
	}
	for i := range t.eventOps {
		if a := &t.eventOps[i]; a.from != nil {
			a.from.release(true, a.acked...)
		}
	}
	return t.committed(reply.GetCommit()), nil
}

// CommitResult describes a committed transaction.
type CommitResult struct {
	Revision uint64
	// Publishes has the outcome of each event that was passed to Tx.Publish, in order: PublishDone,
	// PublishDuplicate or PublishReplaced. It is 0 if the cluster cannot tell which one applies.
	// That happens if a lost response forced a retry.
	Publishes []PublishOutcome
}

// OnCommit arranges for f to be called if this run of the transaction commits, before
// [Client.Update] returns. Use it to find out whether a published event was a duplicate.
func (tx *Tx) OnCommit(f func(CommitResult)) { tx.onCommit = append(tx.onCommit, f) }

// committed calls the functions of OnCommit, and returns the commit revision.
func (t *transaction) committed(r *almanacv1.CommitResponse) uint64 {
	t.ended = true
	for _, f := range t.onCommit {
		events := 0
		for i := range t.eventOps {
			events += len(t.eventOps[i].item.GetPublish().GetEvents())
		}
		result := CommitResult{Revision: r.GetRevision(), Publishes: make([]PublishOutcome, events)}
		if outcomes := r.GetPublishOutcomes(); len(outcomes) == events {
			for i, o := range outcomes {
				result.Publishes[i] = PublishOutcome(o)
			}
		}
		f(result)
	}
	return r.GetRevision()
}
