package dispatch

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// maxExaminedJobs limits the candidates that one page examines, because the replica's worker does
// nothing else in the meantime.
const maxExaminedJobs = 2000

// Jobs returns a page of a group's running or retrying events. A page is no larger than a batch of
// deliveries. `now` is the local monotonic time, and `nowMS` is the timestamp oracle's time.
func (d *Dispatcher) Jobs(now clock.Mono, nowMS int64, r storage.Reader, req *wire.JobsRequest) (wire.Jobs, error) {
	page := jobPage{
		Jobs: wire.Jobs{Next: req.From, After: req.After}, reader: r, req: req, now: now, nowMS: nowMS,
		limit: min(max(int(req.Limit), 1), d.opts.BatchEvents), bytesLeft: d.opts.BatchBytes,
	}
	for page.Next < req.To {
		add := page.addRetrying
		if req.Running {
			add = page.addRunning
		}
		if err := add(d.partitionFor(page.partition(), req.Group)); err != nil {
			return page.Jobs, err
		}
		if page.cut {
			break
		}
		page.Next++
		page.After = base.Position{}
	}
	return page.Jobs, nil
}

// jobPage collects the response to a wire.JobsRequest. Next and After track its progress.
type jobPage struct {
	wire.Jobs
	reader storage.Reader
	req    *wire.JobsRequest
	now    clock.Mono
	nowMS  int64

	limit, bytesLeft, examined int
	cut                        bool // the page has had no room for a candidate
}

func (p *jobPage) partition() base.PartitionID {
	return base.PartitionID{Topic: p.req.Topic, Partition: p.Next}
}

// advance moves past the candidate at pos. It sets p.cut instead if the page is full.
func (p *jobPage) advance(pos base.Position) {
	p.cut = len(p.List) >= p.limit || p.bytesLeft <= 0 || p.examined >= maxExaminedJobs
	if p.cut {
		return
	}
	p.After = pos
	p.examined++
}

// add completes a job with the event at p.After, and appends it. A cancelled or deleted event is
// listed only while it is running, because it then still blocks its ordering key.
func (p *jobPage) add(j wire.Job) error {
	e, ok, err := timeline.RetriedEvent(p.reader, p.partition(), p.req.Group, p.After)
	if err != nil {
		return err
	}
	p.bytesLeft -= e.Weight() + len(j.Error)
	live := ok && !e.Flags.Withdrawn()
	if p.req.Running || live {
		e.Position = p.After
		j.Partition = p.Next
		j.Event = e
		p.List = append(p.List, j)
	}
	return nil
}

// running reports whether an application has taken the item's event, and has not settled it.
func (it *item) running() bool {
	return it != nil && it.flight != nil && it.flight.deadline != 0 && !it.blocksOnlyID()
}

// addRetrying adds jobs from the current partition's retry list. l is nil if no member is
// connected.
func (p *jobPage) addRetrying(l *partitionDispatcher) error {
	var failed error
	err := timeline.ScanRetriesAfter(p.reader, p.partition(), p.req.Group, p.After, func(e timeline.Retry) bool {
		p.advance(e.Position)
		if p.cut {
			return false
		}
		// The list also has events that were never tried, and were only set aside.
		if e.Deliveries == 0 && !e.Replayed {
			return true
		}
		if l != nil && l.items[e.Position].running() {
			return true
		}
		failed = p.add(wire.Job{Attempt: e.Deliveries, Failures: e.Failures, Error: e.Error, NextMS: e.NotBeforeMS})
		return failed == nil
	})
	return cmp.Or(err, failed)
}

// addRunning adds the running jobs of the current partition.
func (p *jobPage) addRunning(l *partitionDispatcher) error {
	if l == nil || l.inFlight == 0 {
		return nil
	}
	wanted := p.limit - len(p.List) + 1
	first := l.firstRunning(p.After, wanted)
	for _, it := range first {
		p.advance(it.pos)
		if p.cut {
			return nil
		}
		e, _, err := timeline.ReadRetry(p.reader, l.partition, p.req.Group, it.pos)
		if err != nil {
			return err
		}
		err = p.add(wire.Job{
			Attempt: it.deliveries, Failures: it.failures, Error: e.Error, Member: it.flight.member,
			SinceMS: it.flight.sinceMS, DeadlineMS: p.nowMS + it.flight.deadline.Sub(p.now).Milliseconds(),
		})
		if err != nil {
			return err
		}
	}
	p.cut = len(first) == wanted // some events no longer exist, and more may follow
	return nil
}

// firstRunning returns the first n running items after a position, in order. It checks every item
// in memory, because an ordered index would slow down each delivery.
func (l *partitionDispatcher) firstRunning(after base.Position, n int) (first []*item) {
	for pos, it := range l.items {
		if !it.running() || pos.Compare(after) <= 0 {
			continue
		}
		if len(first) == n && inOrder(it, first[n-1]) > 0 {
			continue
		}
		i, _ := slices.BinarySearchFunc(first, it, inOrder)
		first = slices.Insert(first[:min(len(first), n-1)], i, it)
	}
	return first
}
