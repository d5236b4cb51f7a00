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

// Count asks how many events of some partitions a filter selects.
type Count struct {
	Filter
	StepMS int64 // counts the events of each step of this length since 1970; 0: all together
	Exact  bool  // looks at every event, however many there are
	// Outcomes also says what became of due events in the groups.
	Outcomes bool
}

// Step is the count of the events that fall due within a step.
type Step struct {
	FromMS        int64 // when it begins; 0 if the events are counted together
	Events, Bytes uint64
	Estimated     bool
	Waiting       uint64 // due events that some group has not settled. Cancelled events wait for nobody
	Dead          uint64 // others that some group gave up
}

const (
	// maxCountScans is how many events a count looks at, over all its partitions, before it estimates
	// the rest.
	maxCountScans = 200_000
	// maxSteps bounds the answer to a Count.
	maxSteps = 50_000
)

// Sizes estimates how many bytes the keys [lower, upper) take on disk.
type Sizes func(lower, upper []byte) (uint64, error)

// ReadCount counts events of a topic's partitions [from, to), by rising time. clockMS is the
// range's clock. It leaves out steps without events.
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

// Join adds the counts of steps together that begin at the same time after move has moved them.
func Join(list []Step, move func(ms int64) int64) []Step {
	joined := make(steps)
	for _, s := range list {
		s.FromMS = move(s.FromMS)
		joined.add(&s)
	}
	return joined.sorted()
}

// steps are counts by the beginning of their steps.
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

// counter counts the events of one partition after another.
type counter struct {
	*Count
	r       storage.Reader
	sizes   Sizes
	clockMS int64
	p       *partition
	left    int // events that it may still look at in this partition
	steps   steps
}

func (c *counter) partition() error {
	meta, ok, err := c.p.readMeta(c.r)
	if !ok || err != nil {
		return err
	}
	after, upTo := c.bounds(c.clockMS)
	now := endOf(c.clockMS)
	if c.StepMS > 0 || c.Outcomes || !c.All() || after.Compare(now) > 0 ||
		upTo.Compare(now) > 0 && upTo.DueMS != math.MaxInt64 {
		return c.scan(&meta, after, upTo, c.add)
	}
	// The records of the partition know how many events there are, and milestones how many of them
	// are due.
	total := Step{Events: meta.Events, Bytes: meta.Bytes}
	if upTo.Compare(now) <= 0 {
		if total, err = c.upTo(&meta, upTo); err != nil {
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

// upTo counts the events that stand at or before a position below the clock.
func (c *counter) upTo(meta *Stats, pos base.Position) (total Step, err error) {
	from, known, err := c.p.checkpointBefore(c.r, meta, pos)
	if err != nil {
		return total, err
	}
	known.sub(meta.Gone)
	total.Events, total.Bytes = known.Events, known.Bytes
	return total, c.scan(meta, from, pos, func(s Step) { total.add(&s) })
}

func (s *Step) add(t *Step) {
	s.Events, s.Bytes, s.Estimated = s.Events+t.Events, s.Bytes+t.Bytes, s.Estimated || t.Estimated
	s.Waiting, s.Dead = s.Waiting+t.Waiting, s.Dead+t.Dead
}

func (c *counter) add(s Step) {
	if c.StepMS > 0 {
		s.FromMS -= s.FromMS % c.StepMS
	} else {
		s.FromMS = 0
	}
	c.steps.add(&s)
}

// scan calls add with the selected events after a position, up to another one. When it has looked
// at too many, it takes whole steps at once, and estimates them. If all events are selected, it
// does so as soon as it sees that the step has too many.
func (c *counter) scan(meta *Stats, after, upTo base.Position, add func(Step)) (err error) {
	w, err := c.p.events(c.r, after, upTo)
	if err != nil {
		return err
	}
	defer closeInto(&err, w)
	var groups outcomes
	if c.Outcomes {
		if groups, err = c.p.outcomes(c.r, after, endOf(c.clockMS)); err != nil {
			return err
		}
		defer closeInto(&err, groups)
	}
	seen, found := 0, 0
	for w.ok {
		if len(c.steps) > maxSteps {
			return tooManySteps()
		}
		if c.left--; !c.Exact && (c.left < 0 || c.All() && seen%fewEvents == fewEvents-1) {
			end := c.endOfStep(w.at, upTo)
			share, err := c.share(w.at, end)
			if err != nil {
				return err
			}
			if share*float64(meta.Events) > float64(c.left) && share > 0 {
				share *= float64(found) / float64(seen)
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
				w.seek(endOf(end.DueMS)) // no event has the highest sequence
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
			if e, err = decodeEvent(w.at, value); err != nil {
				return err
			}
		}
		if seen++; c.selects(&e) {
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

// endOfStep returns the last position of the step that at is in, or upTo if that comes before.
func (c *counter) endOfStep(at, upTo base.Position) base.Position {
	if c.StepMS <= 0 {
		return upTo
	}
	if end := endOf(at.DueMS - at.DueMS%c.StepMS + c.StepMS - 1); end.Compare(upTo) < 0 {
		return end
	}
	return upTo
}

// Below fewBytes a span is counted, because sizes of files are known by blocks. It holds about
// fewEvents.
const (
	fewBytes  = 64 << 10
	fewEvents = 1000
)

// share estimates which part of the partition's events stands from a position up to another one, by
// the sizes of files; 0 if it is small or not in files yet.
func (c *counter) share(from, upTo base.Position) (float64, error) {
	size := func(from, upTo base.Position) (uint64, error) {
		lower := bytes.Clone(c.p.eventKey(from))
		return c.sizes(lower, append(c.p.eventKey(upTo), 0))
	}
	part, err := size(from, upTo)
	if err != nil || part < fewBytes {
		return 0, err
	}
	whole, err := size(base.Position{}, endOf(math.MaxInt64))
	return float64(part) / float64(max(part, whole)), err
}

func tooManySteps() *fault.Error {
	return fault.New(fault.Invalid, "the events fall into more than %d steps", maxSteps).
		WithRemedy("count a shorter span, or by longer steps")
}
