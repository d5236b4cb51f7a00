package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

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
		c.Result, c.Position = ChangeResult(d.Byte()), d.Position()
	})
}
