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

// States is a set of states of events, by the range's clock.
type States uint8

// States of events.
const (
	Pending   States = 1 << iota // not due yet
	Due                          // due
	Cancelled                    // in a Filter with Due: those too that were cancelled after they fell due
)

// Filter selects events of partitions.
type Filter struct {
	States       States
	FromMS, ToMS int64    // due from FromMS on and before ToMS, in milliseconds since 1970; 0: no bound
	IDPrefix     string   // of the message id
	OrderingKey  []byte   // empty: any
	Headers      []Header // the event has them all
}

// All says whether the filter selects every event with its states and due times.
func (f *Filter) All() bool {
	return f.States&(Due|Cancelled) != Due && f.IDPrefix == "" && len(f.OrderingKey) == 0 && len(f.Headers) == 0
}

// bounds returns the positions between which the selected events stand, the first one excluded.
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

// SelectsDue says whether the filter selects an event that is due.
func (f *Filter) SelectsDue(e *Event) bool {
	return e.Position.DueMS >= f.FromMS && (f.ToMS == 0 || e.Position.DueMS < f.ToMS) && f.selects(e)
}

// selects says whether the filter selects an event between its bounds.
func (f *Filter) selects(e *Event) bool {
	return (f.States&Cancelled != 0 || !e.Flags.Withdrawn()) && strings.HasPrefix(e.MessageID, f.IDPrefix) &&
		(len(f.OrderingKey) == 0 || bytes.Equal(e.OrderingKey, f.OrderingKey)) &&
		!slices.ContainsFunc(f.Headers, func(want Header) bool {
			return !slices.ContainsFunc(e.Headers, func(h Header) bool {
				return h.Name == want.Name && bytes.Equal(h.Value, want.Value)
			})
		})
}

// Place is where an event stands in a list over the partitions of a topic, which is ordered by due
// time, partition and sequence.
type Place struct {
	DueMS     int64
	Partition base.Partition
	Seq       uint64
}

// EndOfList stands behind every event.
var EndOfList = Place{math.MaxInt64, math.MaxUint32, math.MaxUint64}

// Compare returns -1, 0 or 1.
func (a Place) Compare(b Place) int {
	return cmp.Or(cmp.Compare(a.DueMS, b.DueMS), cmp.Compare(a.Partition, b.Partition), cmp.Compare(a.Seq, b.Seq))
}

// next returns the first place behind a.
func (a Place) next() Place {
	a.Seq++ // no event has the highest sequence
	return a
}

// before returns the last position of a partition that stands before a.
func (a Place) before(p base.Partition) base.Position {
	switch {
	case p < a.Partition:
		return endOf(a.DueMS)
	case p > a.Partition || a.Seq == 0:
		return endOf(a.DueMS - 1)
	}
	return base.Position{DueMS: a.DueMS, Seq: a.Seq - 1}
}

// Listed is an event in a list over partitions.
type Listed struct {
	Partition base.Partition
	Size      int    // bytes that it takes in the timeline
	State     States // Pending or Due
	Event
}

// Place returns where the event stands in the list.
func (l *Listed) Place() Place { return Place{l.Position.DueMS, l.Partition, l.Position.Seq} }

func stateAt(clockMS int64, pos base.Position) States {
	if pos.DueMS > clockMS {
		return Pending
	}
	return Due
}

// List asks for a page of the events of some partitions.
type List struct {
	Filter
	From   Place // where the page begins
	Events int   // most events; at most MaxPageEvents
	Bytes  int   // about the most bytes, at most MaxPageBytes; one event may have more
	Bare   bool  // without ordering keys, headers and payloads
}

// Limits of a page.
const (
	MaxPageEvents = 1000
	MaxPageBytes  = 1 << 20
)

// Page is a part of a list: the selected events before Next.
type Page struct {
	Events []Listed
	Next   Place // EndOfList if no more follow
	// GoneMS is above 0 if retention has deleted events where the page begins. It is the due time
	// of the last of them.
	GoneMS int64
}

// maxListScans is how many events a page looks at, over all its partitions. If a filter selects few of
// them, the page ends early.
const maxListScans = 100_000

// ReadPage returns a page of the events of a topic's partitions [from, to). clockMS is the range's
// clock.
func ReadPage(r storage.Reader, t base.TopicID, from, to base.Partition, clockMS int64, l *List) (Page, error) {
	page, clamped := Page{Next: EndOfList}, *l
	l = &clamped
	l.Events, l.Bytes = min(max(l.Events, 1), MaxPageEvents), min(max(l.Bytes, 1), MaxPageBytes)
	// The partition at which the last page ended has the most events here. It goes first, because
	// the others are only read up to its end.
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

// run returns the events of one partition that belong to the page as it is so far. If it stops
// before the page's end, the page ends there.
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
			} else if e, err = decodeEvent(w.at, bytes.Clone(value)); err != nil { // value does not outlive the walk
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

// merge adds the events of another partition and cuts the page where it is full.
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
