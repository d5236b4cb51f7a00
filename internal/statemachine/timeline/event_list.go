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

// States is a bit set of event states. An event changes from pending to due when the range's
// replicated clock reaches its due time.
type States uint8

// States of events.
const (
	Pending   States = 1 << iota // not due yet
	Due                          // the range's replicated time has reached the due time
	Cancelled                    // in a Filter, combine with Due to include cancelled events whose due time has passed
)

// Filter selects events by state, due time, message ID, ordering key and headers.
type Filter struct {
	States States
	// FromMS and ToMS select the due times in [FromMS, ToMS), in Unix milliseconds. 0 means no
	// bound.
	FromMS, ToMS int64
	IDPrefix     string   // required prefix of the message ID
	OrderingKey  []byte   // empty matches any ordering key
	Headers      []Header // the event must have all of these headers
}

// All reports whether the filter selects events by due time alone. Such a filter can be applied
// without decoding the events.
func (f *Filter) All() bool {
	return f.States&(Due|Cancelled) != Due && f.IDPrefix == "" && len(f.OrderingKey) == 0 && len(f.Headers) == 0
}

// bounds converts the filter's states and due times to the interval of event positions (after,
// upTo].
func (f *Filter) bounds(clockMS int64) (after, upTo base.Position) {
	first := f.FromMS
	last := int64(math.MaxInt64)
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

// SelectsDue reports whether the filter matches the event e. It checks the bounds of the due time,
// but not the states Pending and Due.
func (f *Filter) SelectsDue(e *Event) bool {
	return e.Position.DueMS >= f.FromMS && (f.ToMS == 0 || e.Position.DueMS < f.ToMS) && f.selects(e)
}

// selects reports whether the filter matches e, without checking e's due time. The caller must
// already have checked that.
func (f *Filter) selects(e *Event) bool {
	return (f.States&Cancelled != 0 || !e.Flags.Withdrawn()) && strings.HasPrefix(e.MessageID, f.IDPrefix) &&
		(len(f.OrderingKey) == 0 || bytes.Equal(e.OrderingKey, f.OrderingKey)) &&
		!slices.ContainsFunc(f.Headers, func(want Header) bool { return !slices.ContainsFunc(e.Headers, want.matches) })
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

// next returns the smallest Place that sorts after the receiver.
func (a Place) next() Place {
	a.Seq++ // cannot overflow: no event has the maximum sequence number
	return a
}

// before converts the listing position a into a position within partition p. It returns the highest
// position in p that sorts before a.
func (a Place) before(p base.Partition) base.Position {
	switch {
	case p < a.Partition:
		return endOf(a.DueMS)
	case p > a.Partition || a.Seq == 0:
		return endOf(a.DueMS - 1)
	}
	return base.Position{DueMS: a.DueMS, Seq: a.Seq - 1}
}

// Listed is one entry of an event listing. The listing can include several partitions.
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

// List is a request for one page of an event listing. The listing can include several partitions.
type List struct {
	Filter
	From   Place // where the page starts; an event at exactly this Place is included
	Events int   // maximum number of events; capped at MaxPageEvents
	Bytes  int   // size limit of the page, at most MaxPageBytes; the last event can overshoot it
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
	// GoneMS is set if retention has deleted events that would have been at the start of this page.
	// It is the due time of the last deleted event, or 0 if none are missing.
	GoneMS int64
}

// maxListScans is the maximum number of events that are examined to fill one page, over all
// partitions. With a selective filter, the scan can hit this limit before the page is full.
const maxListScans = 100_000

// ReadPage returns one page of the events in the partitions [from, to) of a topic. clockMS is the
// range's replicated current time.
func ReadPage(r storage.Reader, t base.TopicID, from, to base.Partition, clockMS int64, l *List) (Page, error) {
	page := Page{Next: EndOfList}
	clamped := *l
	l = &clamped
	l.Events = min(max(l.Events, 1), MaxPageEvents)
	l.Bytes = min(max(l.Bytes, 1), MaxPageBytes)
	// Read first the partition in which the previous page ended, because it probably has the most
	// events here. Once its events fill the page, the page's end is known. The other partitions
	// then need to be read only up to that end.
	n := to - from
	first := base.Partition(0)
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

// run scans one partition, and returns the matching events that sort before page.Next. If the scan
// stops early at a limit, run shortens the page by lowering page.Next to where the scan stopped.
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
				e.OrderingKey = nil
				e.Headers = nil
				e.Payload = nil
			} else {
				// Copy the bytes, because the iterator reuses its buffer.
				e, err = decodeEvent(w.at, bytes.Clone(value))
				if err != nil {
					return nil, err
				}
			}
			run = append(run, Listed{
				Partition: id.Partition, Size: len(value), State: stateAt(clockMS, w.at), Event: e,
			})
			size += e.Weight()
		}
		scans--
		if scans == 0 || len(run) == l.Events || size >= l.Bytes {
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

// matches reports whether a filter's header selects h. A task's name also selects the workflow with
// that name.
func (want Header) matches(h Header) bool {
	if h.Name != want.Name {
		return false
	}
	if bytes.Equal(h.Value, want.Value) {
		return true
	}
	return h.Name == headerTask && bytes.Equal(bytes.TrimPrefix(h.Value, []byte(workflowPrefix)), want.Value)
}
