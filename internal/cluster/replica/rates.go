package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/tokenbucket"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// rates enforces a topic's publish rate limits with token buckets. The limits are divided among the
// topic's ranges, in proportion to their partition counts. Each range's leader enforces its share,
// and allows a burst of one second's worth.
type rates struct {
	events, bytes tokenbucket.Bucket
}

// limitPublish applies the topic's rate limits to a publish command. It does not reject the whole
// command, but marks the excess events for rejection. The events of an atomic request are admitted
// or rejected together. Events that would not be stored anyway, such as duplicates, do not count
// against the limits.
func (l *leaderState) limitPublish(now clock.Mono, p *Proposal) error {
	policy := &l.r.state.Policy
	if policy.RateEvents == 0 && policy.RateBytes == 0 {
		return nil
	}
	c, err := command.Decode(p.Envelope)
	if err != nil {
		return err
	}
	rejectedEvents := 0
	pass := func(f *timeline.Forecast, events []timeline.NewEvent) error {
		n, bytes, err := f.Accepts(events)
		if err != nil || n == 0 {
			return err
		}
		if wait := l.rateWait(now); wait > 0 {
			for i := range events {
				events[i] = timeline.NewEvent{RetryAfterMS: wait}
			}
			rejectedEvents += len(events)
			return nil
		}
		l.rates.events.Take(float64(n))
		l.rates.bytes.Take(float64(bytes))
		f.Pass(events)
		return nil
	}
	batches := c.Body.(*timeline.Publish).Batches
	for i := range batches {
		if err := eachPart(l.r.opts.Engine, l.r.state, &batches[i], pass); err != nil {
			return err
		}
	}
	if rejectedEvents == 0 {
		return nil
	}
	l.r.opts.Observe.EventsRejected(observe.Rejected{By: observe.Rate, Events: rejectedEvents})
	p.Envelope, err = command.Encode(c.Header, c.Body)
	return err
}

// rateWait returns the number of milliseconds until the topic's rate limits admit another event.
func (l *leaderState) rateWait(now clock.Mono) int64 {
	policy := &l.r.state.Policy
	share := float64(len(l.r.partitions)) / float64(max(1, policy.Partitions))
	return max(l.rates.events.Wait(now, float64(policy.RateEvents)*share),
		l.rates.bytes.Wait(now, float64(policy.RateBytes)*share))
}

// limitPrewrite applies the topic's rate limit to a prewrite, the first phase of a two-phase
// commit. It rejects a prewrite that publishes events while the limit is exhausted. It deducts no
// tokens, because the transaction may still abort. The tokens are deducted when the transaction
// commits.
func (l *leaderState) limitPrewrite(now clock.Mono, p *Proposal) error {
	if policy := &l.r.state.Policy; policy.RateEvents == 0 && policy.RateBytes == 0 {
		return nil
	}
	wait := l.rateWait(now)
	if wait == 0 {
		return nil
	}
	c, err := command.Decode(p.Envelope)
	if err != nil {
		return err
	}
	items := c.Body.(*twophase.Prewrite).Items
	if !slices.ContainsFunc(items, func(it timeline.Item) bool { return it.Publish != nil }) {
		return nil
	}
	l.r.opts.Observe.EventsRejected(observe.Rejected{By: observe.Rate, Events: len(items)})
	return timeline.RateLimited(wait)
}

// eachPart splits a batch into units that are rate-limited as a whole, and passes each unit to the
// callback `pass`. A batch has one part for each publish request. An atomic part is a single unit.
// In any other part, each event is its own unit. eachPart skips a part that an earlier attempt of
// the same request has already published.
func eachPart(
	r storage.Reader, st *command.State, b *timeline.Batch, pass func(*timeline.Forecast, []timeline.NewEvent) error,
) error {
	f, err := timeline.NewForecast(r, st.Clock, &st.Policy, st.FeatureLevel, b)
	if err != nil {
		return err
	}
	events := b.Events
	take := func(n, groupSize int) error {
		for ; n > 0; n -= groupSize {
			if err := pass(f, events[:groupSize]); err != nil {
				return err
			}
			events = events[groupSize:]
		}
		return nil
	}
	for i := range b.Parts {
		n, groupSize := int(b.Parts[i].Events), 1
		if b.Parts[i].Atomic {
			groupSize = n
		}
		if known, err := f.Known(&b.Parts[i]); err != nil {
			return err
		} else if known {
			events = events[n:]
		} else if err := take(n, groupSize); err != nil {
			return err
		}
	}
	return take(len(events), 1)
}
