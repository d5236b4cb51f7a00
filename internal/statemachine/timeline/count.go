package timeline

import (
	"bytes"
	"cmp"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Count is a request to count the events that match a filter.
type Count struct {
	Filter
	// StepMS is the width of a histogram bucket (a Step) in milliseconds. Steps are aligned to the
	// Unix epoch. If StepMS is 0, all events are counted together.
	StepMS int64
	Exact  bool // scan every event instead of estimating large counts
	// Outcomes, if set, also counts the due events by delivery state. The counts are returned in
	// Step.Waiting and Step.Dead.
	Outcomes bool
}

// Step is one bucket of a histogram of events by due time.
type Step struct {
	FromMS        int64 // start of the bucket in Unix milliseconds; 0 if Count.StepMS is 0
	Events, Bytes uint64
	Estimated     bool
	Waiting       uint64 // due events that at least one group has yet to process, excluding cancelled ones
	Dead          uint64 // events that at least one group has dead-lettered, unless they are counted in Waiting
}

const (
	// maxCountScans is how many events a Count request may scan in total, across all its
	// partitions. Beyond this limit, the counts are estimated.
	maxCountScans = 200_000
	// maxSteps is the maximum number of histogram buckets in the result of a Count.
	maxSteps = 50_000
)

// Sizes is a function that estimates the disk space used by the keys in [lower, upper), in bytes.
type Sizes func(lower, upper []byte) (uint64, error)

// ReadCount counts the events in the partitions [from, to) of a topic, and returns the non-empty
// histogram buckets in time order. clockMS is the range's replicated current time.
func ReadCount(
	r storage.Reader, sizes Sizes, t base.TopicID, from, to base.Partition, clockMS int64, c *Count,
) ([]Step, error) {
	all := counter{Count: c, r: r, sizes: sizes, clockMS: clockMS, steps: make(steps)}
	for p := from; p < to; p++ {
		all.left = max(1, maxCountScans/int(to-from))
		all.p = newPartition(base.PartitionID{Topic: t, Partition: p})
		if err := all.partition(); err != nil {
			return nil, err
		}
	}
	return all.steps.sorted(), nil
}

// Join merges histogram buckets into larger ones, and returns them in time order. The callback
// `move` maps each bucket's start time to a new start time. Buckets with the same new start time
// are summed.
func Join(list []Step, move func(ms int64) int64) []Step {
	joined := make(steps)
	for _, s := range list {
		s.FromMS = move(s.FromMS)
		joined.add(&s)
	}
	return joined.sorted()
}

// steps maps the start time of each histogram bucket to the bucket's counts.
type steps map[int64]*Step

func (m steps) add(s *Step) {
	if known := m[s.FromMS]; known != nil {
		known.add(s)
	} else if s.Events > 0 {
		m[s.FromMS] = s
	}
}

func (m steps) sorted() []Step {
	list := make([]Step, 0, len(m))
	for _, s := range m {
		list = append(list, *s)
	}
	slices.SortFunc(list, func(a, b Step) int { return cmp.Compare(a.FromMS, b.FromMS) })
	return list
}

// counter holds the state of a Count request while the partitions are counted one by one.
type counter struct {
	*Count
	r       storage.Reader
	sizes   Sizes
	clockMS int64
	p       *partition
	left    int // remaining scan budget for this partition, in events
	steps   steps
}

func (c *counter) partition() error {
	meta, ok, err := c.p.readMeta(c.r)
	if err != nil {
		return err
	}
	if !ok {
		return nil
	}
	after, upTo := c.bounds(c.clockMS)
	now := endOf(c.clockMS)
	boundInFuture := after.Compare(now) > 0 || (upTo.Compare(now) > 0 && upTo.DueMS != math.MaxInt64)
	if c.StepMS > 0 || c.Outcomes || !c.All() || boundInFuture {
		return c.scan(&meta, after, upTo, c.add)
	}
	// Fast path: avoid a full scan by using stored totals. The partition's meta record holds the
	// total for all events. Count checkpoints (stored prefix sums) give the total up to any
	// position that is already due.
	total := Step{Events: meta.Events, Bytes: meta.Bytes}
	if upTo.Compare(now) <= 0 {
		total, err = c.upTo(&meta, upTo)
		if err != nil {
			return err
		}
	}
	before, err := c.upTo(&meta, after)
	if err != nil {
		return err
	}
	c.add(Step{
		Events: total.Events - min(before.Events, total.Events), Bytes: total.Bytes - min(before.Bytes, total.Bytes),
		Estimated: total.Estimated || before.Estimated,
	})
	return nil
}

// upTo counts the events at or before the position `pos`. That position must already be due,
// according to the range's replicated clock. upTo starts from the nearest count checkpoint, which
// is a stored prefix sum, and scans only the events after it.
func (c *counter) upTo(meta *Stats, pos base.Position) (total Step, err error) {
	from, known, err := c.p.checkpointBefore(c.r, meta, pos)
	if err != nil {
		return total, err
	}
	known.sub(meta.Gone)
	total.Events = known.Events
	total.Bytes = known.Bytes
	err = c.scan(meta, from, pos, func(s Step) { total.add(&s) })
	return total, err
}

func (s *Step) add(t *Step) {
	s.Events += t.Events
	s.Bytes += t.Bytes
	s.Estimated = s.Estimated || t.Estimated
	s.Waiting += t.Waiting
	s.Dead += t.Dead
}

func (c *counter) add(s Step) {
	if c.StepMS > 0 {
		s.FromMS -= s.FromMS % c.StepMS
	} else {
		s.FromMS = 0
	}
	c.steps.add(&s)
}

// scan counts the events that match the filter and have a position in (after, upTo]. It passes the
// counts to the callback `add`.
//
// Unless c.Exact is set, scan has a budget of c.left events. Once that is spent, it estimates the
// remaining histogram buckets from SSTable sizes. It still reads the buckets that are too small to
// estimate. If the filter matches every event, scan also estimates any bucket that appears too
// large for the remaining budget.
func (c *counter) scan(meta *Stats, after, upTo base.Position, add func(Step)) (err error) {
	w, err := c.p.events(c.r, after, upTo)
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	var groups outcomes
	if c.Outcomes {
		groups, err = c.p.outcomes(c.r, after, endOf(c.clockMS))
		if err != nil {
			return err
		}
		defer closeInto(&err, groups)
	}
	seen, found := 0, 0
	for w.ok {
		if len(c.steps) > maxSteps {
			return tooManySteps()
		}
		c.left--
		sampled := c.All() && seen%fewEvents == fewEvents-1
		if !c.Exact && (c.left < 0 || sampled) {
			end := c.endOfStep(w.at, upTo)
			share, err := c.share(w.at, end)
			if err != nil {
				return err
			}
			if share*float64(meta.Events) > float64(c.left) && share > 0 {
				if seen > 0 { // seen is 0 if an earlier scan of this partition used up the budget
					share *= float64(found) / float64(seen)
				}
				s := Step{
					FromMS:    w.at.DueMS,
					Events:    uint64(share * float64(meta.Events)),
					Bytes:     uint64(share * float64(meta.Bytes)),
					Estimated: true,
				}
				if end.DueMS <= c.clockMS && groups.behind(w.at) {
					s.Waiting = s.Events
				}
				add(s)
				w.seek(endOf(end.DueMS)) // seek past the last event of this histogram bucket
				continue
			}
			c.left = max(c.left, fewEvents)
		}
		value, err := w.value()
		if err != nil {
			return err
		}
		e := Event{}
		if !c.All() {
			e, err = decodeEvent(w.at, value)
			if err != nil {
				return err
			}
		}
		seen++
		if c.selects(&e) {
			found++
			s := Step{FromMS: w.at.DueMS, Events: 1, Bytes: uint64(len(value))}
			if w.at.DueMS <= c.clockMS {
				if err := groups.classify(w.at, value, &s); err != nil {
					return err
				}
			}
			add(s)
		}
		w.next()
	}
	return nil
}

// endOfStep finds the histogram bucket that contains the position `at`. It returns the bucket's
// last position, or upTo if that comes first.
func (c *counter) endOfStep(at, upTo base.Position) base.Position {
	if c.StepMS <= 0 {
		return upTo
	}
	if end := endOf(at.DueMS - at.DueMS%c.StepMS + c.StepMS - 1); end.Compare(upTo) < 0 {
		return end
	}
	return upTo
}

// If a key span is smaller than fewBytes, its events are counted by a scan and not estimated. An
// estimate would be too coarse, because the storage engine measures sizes in whole blocks. A span
// of that size holds about fewEvents events.
const (
	fewBytes  = 64 << 10
	fewEvents = 1000
)

// share estimates what fraction of the partition's events lies between the two positions, based on
// SSTable sizes. It returns 0 if that span is small or has not been flushed to SSTables yet.
func (c *counter) share(from, upTo base.Position) (float64, error) {
	size := func(from, upTo base.Position) (uint64, error) {
		lower := bytes.Clone(c.p.eventKey(from))
		return c.sizes(lower, append(c.p.eventKey(upTo), 0))
	}
	part, err := size(from, upTo)
	if err != nil {
		return 0, err
	}
	if part < fewBytes {
		return 0, nil
	}
	whole, err := size(base.Position{}, endOf(math.MaxInt64))
	return float64(part) / float64(max(part, whole)), err
}

func tooManySteps() *fault.Error {
	return fault.New(fault.Invalid, "cannot count the events: the result would have more than %d time steps", maxSteps).
		WithRemedy("count a shorter time span, or use a longer step")
}
