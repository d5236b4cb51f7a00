package timeline

import (
	"bytes"
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// States is a bit set of event states. Whether an event is pending or due depends on the range's
// replicated current time.
type States uint8

// States of events.
const (
	Pending   States = 1 << iota // not due yet
	Due                          // the range's replicated time has reached the due time
	Cancelled                    // add to Due to make a Filter also match due events that were cancelled
)

// Filter selects events of partitions.
type Filter struct {
	States States
	// FromMS and ToMS select the due times in [FromMS, ToMS), in Unix milliseconds. 0 means no
	// bound.
	FromMS, ToMS int64
	IDPrefix     string   // required prefix of the message ID
	OrderingKey  []byte   // empty matches any ordering key
	Headers      []Header // the event must have all of these headers
}

// All reports whether the filter matches all events within its range of due times. Such a filter
// can be applied without decoding the events.
func (f *Filter) All() bool {
	return f.States&(Due|Cancelled) != Due && f.IDPrefix == "" && len(f.OrderingKey) == 0 && len(f.Headers) == 0
}

// bounds converts the filter's states and due times to the interval of event positions (after,
// upTo].
func (f *Filter) bounds(clockMS int64) (after, upTo base.Position) {
	first, last := f.FromMS, int64(math.MaxInt64)
	if f.ToMS > 0 {
		last = f.ToMS - 1
	}
	if f.States&Due == 0 {
		first = max(first, clockMS+1)
	}
	if f.States&Pending == 0 {
		last = min(last, clockMS)
	}
	if first > 0 {
		after = endOf(first - 1)
	}
	return after, endOf(last)
}

// SelectsDue reports whether the filter matches e, which must be a due event.
func (f *Filter) SelectsDue(e *Event) bool {
	return e.Position.DueMS >= f.FromMS && (f.ToMS == 0 || e.Position.DueMS < f.ToMS) && f.selects(e)
}

// selects reports whether the filter matches e, which must lie within the filter's bounds.
func (f *Filter) selects(e *Event) bool {
	return (f.States&Cancelled != 0 || !e.Flags.Withdrawn()) && strings.HasPrefix(e.MessageID, f.IDPrefix) &&
		(len(f.OrderingKey) == 0 || bytes.Equal(e.OrderingKey, f.OrderingKey)) &&
		!slices.ContainsFunc(f.Headers, func(want Header) bool {
			return !slices.ContainsFunc(e.Headers, func(h Header) bool {
				return h.Name == want.Name && bytes.Equal(h.Value, want.Value)
			})
		})
}

// Place is the sort key of an event in a listing across the partitions of a topic. Listings are
// ordered by due time, then partition, then sequence number.
type Place struct {
	DueMS     int64
	Partition base.Partition
	Seq       uint64
}

// EndOfList sorts after the Place of every event.
var EndOfList = Place{math.MaxInt64, math.MaxUint32, math.MaxUint64}

// Compare returns -1, 0 or 1 if a sorts before, equal to or after b.
func (a Place) Compare(b Place) int {
	return cmp.Or(cmp.Compare(a.DueMS, b.DueMS), cmp.Compare(a.Partition, b.Partition), cmp.Compare(a.Seq, b.Seq))
}

// next returns the immediate successor of a.
func (a Place) next() Place {
	a.Seq++ // cannot overflow: no event has the maximum sequence number
	return a
}

// before returns the highest event position in partition p that sorts before the place a in a
// listing.
func (a Place) before(p base.Partition) base.Position {
	switch {
	case p < a.Partition:
		return endOf(a.DueMS)
	case p > a.Partition || a.Seq == 0:
		return endOf(a.DueMS - 1)
	}
	return base.Position{DueMS: a.DueMS, Seq: a.Seq - 1}
}

// Listed is an event in a listing across partitions.
type Listed struct {
	Partition base.Partition
	Size      int    // encoded size of the event in bytes
	State     States // Pending or Due
	Event
}

// Place returns the event's sort key in the listing.
func (l *Listed) Place() Place { return Place{l.Position.DueMS, l.Partition, l.Position.Seq} }

func stateAt(clockMS int64, pos base.Position) States {
	if pos.DueMS > clockMS {
		return Pending
	}
	return Due
}

// List is a request for one page of the events of some partitions.
type List struct {
	Filter
	From   Place // start of the page, inclusive
	Events int   // maximum number of events; capped at MaxPageEvents
	Bytes  int   // soft size limit, which the last event may exceed; capped at MaxPageBytes
	Bare   bool  // omit ordering keys, headers and payloads
}

// Limits of a page.
const (
	MaxPageEvents = 1000
	MaxPageBytes  = 1 << 20
)

// Page is one page of a listing. It holds all matching events from List.From up to Next, exclusive.
type Page struct {
	Events []Listed
	Next   Place // start of the next page; EndOfList if this is the last page
	// GoneMS is non-zero if the page is missing its oldest events because retention has deleted
	// them. The value is the due time of the last deleted event.
	GoneMS int64
}

// maxListScans is the number of events that one page may scan, summed over its partitions. If the
// filter matches few events, the page can reach this limit before it is full.
const maxListScans = 100_000

// ReadPage returns one page of the events in the partitions [from, to) of a topic. clockMS is the
// range's replicated current time.
func ReadPage(r storage.Reader, t base.TopicID, from, to base.Partition, clockMS int64, l *List) (Page, error) {
	page, clamped := Page{Next: EndOfList}, *l
	l = &clamped
	l.Events, l.Bytes = min(max(l.Events, 1), MaxPageEvents), min(max(l.Bytes, 1), MaxPageBytes)
	// Start with the partition in which the previous page ended, because that partition probably
	// has the most events in this time span. Its events fill the page soonest, which fixes an early
	// end position for the page. The other partitions then need to be read only up to that
	// position.
	n, first := to-from, base.Partition(0)
	if from <= l.From.Partition && l.From.Partition < to {
		first = l.From.Partition - from
	}
	for i := range n {
		p := from + (first+i)%n
		run, err := page.run(r, base.PartitionID{Topic: t, Partition: p}, clockMS, l, max(1, maxListScans/int(n)))
		if err != nil {
			return Page{}, err
		}
		if len(run) > 0 || i+1 == n {
			page.merge(run, l)
		}
	}
	return page, nil
}

// run returns one partition's matching events that sort before page.Next. If a scan limit or size
// limit stops it early, it moves page.Next back to the place where it stopped.
func (page *Page) run(
	r storage.Reader, id base.PartitionID, clockMS int64, l *List, scans int,
) (run []Listed, err error) {
	after, upTo := l.bounds(clockMS)
	if begin := l.From.before(id.Partition); begin.Compare(after) > 0 {
		after = begin
	}
	p := newPartition(id)
	meta, _, err := p.readMeta(r)
	if err != nil {
		return nil, err
	}
	if after.Compare(meta.Floor) < 0 {
		page.GoneMS = max(page.GoneMS, meta.Floor.DueMS)
	}
	w, err := p.events(r, after, upTo)
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, w)
	for size := 0; w.ok; w.next() {
		at := Place{w.at.DueMS, id.Partition, w.at.Seq}
		if at.Compare(page.Next) >= 0 {
			break
		}
		value, err := w.value()
		if err != nil {
			return nil, err
		}
		e, err := decodeEvent(w.at, value)
		if err != nil {
			return nil, err
		}
		if l.selects(&e) {
			if l.Bare {
				e.OrderingKey, e.Headers, e.Payload = nil, nil, nil
			} else if e, err = decodeEvent(w.at, bytes.Clone(value)); err != nil { // the iterator reuses value
				return nil, err
			}
			run = append(run, Listed{
				Partition: id.Partition, Size: len(value), State: stateAt(clockMS, w.at), Event: e,
			})
			size += e.Weight()
		}
		if scans--; scans == 0 || len(run) == l.Events || size >= l.Bytes {
			page.Next = at.next()
			break
		}
	}
	return run, nil
}

// merge adds the events of one more partition to the page, and truncates the page to the limits of
// l.
func (page *Page) merge(run []Listed, l *List) {
	all := append(page.Events, run...)
	slices.SortFunc(all, func(a, b Listed) int { return a.Place().Compare(b.Place()) })
	n, size := 0, 0
	for ; n < len(all) && all[n].Place().Compare(page.Next) < 0; n++ {
		if n > 0 && (n == l.Events || size >= l.Bytes) {
			page.Next = all[n-1].Place().next()
			break
		}
		size += all[n].Weight()
	}
	clear(all[n:])
	page.Events = all[:n]
}
