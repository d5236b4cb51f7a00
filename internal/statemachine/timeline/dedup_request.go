package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// publishOnce publishes one Part: the events that one request adds to a batch. It stores the
// results under the request ID. On a retry of the request, it reports the stored results and
// publishes nothing.
func (a *publisher) publishOnce(part *Part, events []NewEvent) error {
	if part.Request == (base.RequestID{}) {
		_, err := a.unlessLocked(part.Atomic, events)
		return err
	}
	if !part.New {
		value, ok, err := a.v.Get(a.p.requestKey(part))
		if err != nil {
			return err
		}
		if ok {
			a.results, err = decodePublishResults(a.p.id, a.results, len(events), value)
			return err
		}
	}
	first := len(a.results)
	done, err := a.unlessLocked(part.Atomic, events)
	if err != nil {
		return err
	}
	if !done {
		return nil // Store no deduplication record, so that a retry can still publish the events.
	}
	a.value = appendPublishResults(a.value[:0], a.results[first:])
	return a.v.Set(a.p.requestKey(part), a.value)
}

// changesSuffix marks the deduplication records of cancel and reschedule requests. It is appended
// to their keys. Publish requests have deduplication records too, in a different format. Without
// the suffix, the two kinds would collide if a client reused a request ID.
const changesSuffix = 1

// ChangeOnce makes a request to cancel or reschedule events idempotent. On the first attempt, it
// calls the callback `change` and stores the results under the request ID. On later attempts, it
// returns the stored results.
//
// The results are stored even if no event changed. Otherwise, a delayed attempt could cancel or
// reschedule an event that was published after the first attempt.
func ChangeOnce(v storage.View, id base.PartitionID, part Part, change func() ([]Changed, error)) ([]Changed, error) {
	if part.Request == (base.RequestID{}) {
		return change()
	}
	p := newPartition(id)
	key := append(p.requestKey(&part), changesSuffix)
	value, ok, err := v.Get(key)
	if err != nil {
		return nil, fatal(err)
	}
	if ok {
		changes, err := decodeChanges(id, uint64(part.Events), value)
		return changes, fatal(err)
	}
	changes, err := change()
	if err != nil {
		return nil, err
	}
	return changes, fatal(v.Set(key, AppendChanges([]byte{changesFormat}, changes)))
}

// decodeChanges decodes a deduplication record that ChangeOnce wrote. The record must contain n
// results.
func decodeChanges(id base.PartitionID, n uint64, value []byte) ([]Changed, error) {
	const what = "the record of a cancel or a move"
	r := codec.NewReader(value)
	r.Format(changesFormat, what)
	changes := ReadChanges(&r)
	if uint64(len(changes)) != n {
		r.Fail("the record has %d results for %d events", len(changes), n)
	}
	if err := r.End(what); err != nil {
		return nil, corruptRecord(err, "partition %v has a corrupt record", id)
	}
	return changes, nil
}

// AppendChanges appends the encoded results of a request that cancelled or rescheduled events.
func AppendChanges(b []byte, changes []Changed) []byte {
	return codec.AppendList(b, changes, func(b []byte, c *Changed) []byte {
		return codec.AppendPosition(append(b, byte(c.Result)), c.Position)
	})
}

// ReadChanges decodes the results that AppendChanges encoded.
func ReadChanges(d *codec.Reader) []Changed {
	return codec.List(d, 3, func(d *codec.Reader, c *Changed) {
		c.Result = ChangeResult(d.Byte())
		c.Position = d.Position()
	})
}

// appendPublishResults appends the deduplication record for a Part (the events that one request
// adds to a batch). The record holds the result of each event.
func appendPublishResults(b []byte, results []Published) []byte {
	b = append(b, partFormat)
	for i := range results {
		b = AppendPublished(b, &results[i])
	}
	return b
}

// decodePublishResults decodes a record that appendPublishResults wrote. The record holds n
// results, which it appends to the slice `results`.
func decodePublishResults(p base.PartitionID, results []Published, n int, value []byte) ([]Published, error) {
	r := codec.NewReader(value)
	r.Format(partFormat, "a request's record")
	for range n {
		var a Published
		ReadPublished(&r, &a)
		results = append(results, a)
	}
	if err := r.End("a request's record"); err != nil {
		return nil, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return results, nil
}

// VisitCommitted calls f for each partition in a span in which one of the requests has committed a
// transaction. It passes the request and its commit timestamp.
func VisitCommitted(
	r storage.Reader, span base.Span, requests []base.RequestID, f func(base.RequestID, base.Timestamp),
) error {
	id, err := keys.DecodePartition(span.Start)
	if err != nil {
		return err
	}
	for ; span.ContainsKey(keys.Partition(id)); id.Partition++ {
		p := newPartition(id)
		for _, request := range requests {
			value, ok, err := r.Get(p.requestKey(&Part{Request: request}))
			if err != nil {
				return err
			}
			if !ok {
				continue
			}
			at, rejection, err := decodeEnded(id, value)
			if err != nil {
				return err
			}
			if rejection == nil {
				f(request, at)
			}
		}
	}
	return nil
}

// appendEnded encodes a transaction's deduplication record and appends it to b. The record holds
// either the commit timestamp or the error that rejected one of the transaction's event operations.
func appendEnded(b []byte, at base.Timestamp, cause *fault.Error) []byte {
	return codec.AppendFault(codec.AppendNumbers(append(b, endedFormat), uint64(at)), cause)
}

// decodeEnded decodes a transaction's deduplication record, as written by appendEnded. The record
// holds either the commit timestamp or the error that rejected the transaction.
func decodeEnded(p base.PartitionID, value []byte) (at base.Timestamp, cause *fault.Error, err error) {
	r := codec.NewReader(value)
	r.Format(endedFormat, "the record of a transaction's request")
	at = base.Timestamp(r.Uvarint())
	cause = r.Fault()
	if (at == 0) != (cause != nil) {
		r.Fail("exactly one of the commit timestamp (%d) and the rejection (%v) must be set", at, cause)
	}
	if err := r.End("the record of a transaction's request"); err != nil {
		return 0, nil, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return at, cause, nil
}

const (
	minuteMS = 60_000
	// keptMinutes is how long a request's deduplication record is kept. It is longer than the
	// period in which a client is allowed to retry the request (K10).
	keptMinutes = 6
)

// expireDedupRecords deletes the expired deduplication records of requests and of message IDs. It
// runs at most once per minute, as measured by the range's replicated clock.
func (e *editor) expireDedupRecords() error {
	last := e.meta.Minute
	minute := uint64(e.clockMS / minuteMS)
	if minute <= last {
		return nil
	}
	e.meta.Minute = minute
	expiryMS, err := e.p.oldRequests(e.v)
	if err != nil {
		return err
	}
	if expiryMS != 0 && expiryMS <= e.clockMS {
		lower := bytes.Clone(e.p.minuteKey(0))
		if err := e.v.DeleteRange(lower, e.p.minuteKey(minute-keptMinutes)); err != nil {
			return err
		}
	}
	return e.dropBuckets(int64(last)*minuteMS, int64(minute)*minuteMS)
}

// oldRequests returns when the partition's oldest deduplication records for requests will expire,
// in Unix milliseconds. It returns 0 if there are no such records.
func (p *partition) oldRequests(r storage.Reader) (atMS int64, err error) {
	suffix, err := firstUnder(r, p.prefix(keys.FamilyRequest))
	if err != nil {
		return 0, err
	}
	if suffix == nil {
		return 0, nil
	}
	minute, _, err := keys.DecodeOrdered(suffix)
	return int64(minute+keptMinutes+1) * minuteMS, err
}
