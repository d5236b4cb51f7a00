package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// DeadLetterPage is one page of a group's dead-letter queue in one partition.
type DeadLetterPage struct {
	DeadLetters []DeadLetter
	Next        uint64 // number of the first dead letter of the next page; 0 if this is the last page
}

// ReadDeadLetters returns one page of a group's dead letters, starting with the dead letter
// numbered `from`. If `limit` is positive, the page holds at most that many.
func ReadDeadLetters(
	r storage.Reader, id base.PartitionID, g base.GroupID, from uint64, limit int,
) (page DeadLetterPage, err error) {
	bytes := 0
	err = ScanDead(r, id, g, from, func(d DeadLetter) bool {
		size := d.Event.Weight() + len(d.Error)
		n := len(page.DeadLetters)
		if n > 0 && (n >= MaxPageEvents || (limit > 0 && n >= limit) || bytes+size > MaxPageBytes) {
			page.Next = d.Number
			return false
		}
		if n == 0 && limit > 0 { // Growing the slice would take a tenth of a scan's time.
			page.DeadLetters = make([]DeadLetter, 0, min(limit, MaxPageEvents))
		}
		bytes += size
		page.DeadLetters = append(page.DeadLetters, d)
		return true
	})
	if err != nil {
		return page, err
	}
	return page, newPartition(id).markBlocking(r, g, page.DeadLetters)
}

// ReadDeadLettersBackward returns up to `limit` dead letters with numbers less than `below`, the
// newest first. The page's Next is the value of `below` for the next page.
func ReadDeadLettersBackward(
	r storage.Reader, id base.PartitionID, g base.GroupID, below uint64, limit int,
) (page DeadLetterPage, err error) {
	p := newPartition(id)
	it, err := r.NewIter(bytes.Clone(p.deadKey(g, 0)), bytes.Clone(p.deadKey(g, below)))
	if err != nil {
		return page, err
	}
	defer closeInto(&err, it)
	prefixBytes := len(p.groupPrefix(keys.FamilyDead, g))
	size := 0
	for ok := it.Last(); ok; ok = it.Prev() {
		number, valid := decodeFinalNumber(it.Key()[prefixBytes:])
		if !valid {
			return page, fault.New(fault.Corrupt, "key %x of partition %v is not a valid dead letter key", it.Key(), id)
		}
		if len(page.DeadLetters) >= min(limit, MaxPageEvents) || size >= MaxPageBytes {
			page.Next = number + 1
			break
		}
		value, err := it.Value()
		if err != nil {
			return page, err
		}
		d, err := decodeDead(id, number, bytes.Clone(value))
		if err != nil {
			return page, err
		}
		size += len(value)
		page.DeadLetters = append(page.DeadLetters, d)
	}
	if err := it.Error(); err != nil {
		return page, err
	}
	return page, p.markBlocking(r, g, page.DeadLetters)
}
