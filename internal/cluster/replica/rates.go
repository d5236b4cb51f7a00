package replica

import (
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// rates hold publishes to the topic's limits. Each orderer has its partitions' share of them, and
// lets pass what a second allows at once.
type rates struct {
	events, bytes tokenBucket
}

// tokenBucket is what may pass now. An event that is larger than what is left may pass too, and the next
// ones wait for longer.
type tokenBucket struct {
	tokens float64
	at     clock.Mono
}

// wait returns for how many ms nothing may pass. rate is what may pass in a second; 0: there is no
// limit.
func (b *tokenBucket) wait(now clock.Mono, rate float64) int64 {
	if rate == 0 {
		return 0
	}
	b.tokens, b.at = min(rate, b.tokens+rate*now.Sub(b.at).Seconds()), now
	if b.tokens > 0 {
		return 0
	}
	return 1 + int64(math.Ceil(-b.tokens/rate*1000))
}

// limitPublish marks the events of a publish that come too fast, so that only these are refused. An atomic
// part passes as one. Events that the topic will not take, because it has them already for example,
// cost nothing and pass.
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
		l.rates.events.tokens -= float64(n)
		l.rates.bytes.tokens -= float64(bytes)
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

// rateWait returns for how many ms the topic's limits let no event pass.
func (l *leaderState) rateWait(now clock.Mono) int64 {
	policy := &l.r.state.Policy
	share := float64(len(l.r.partitions)) / float64(max(1, policy.Partitions))
	return max(l.rates.events.wait(now, float64(policy.RateEvents)*share),
		l.rates.bytes.wait(now, float64(policy.RateBytes)*share))
}

// limitPrewrite refuses a part of a transaction that publishes events while none may pass. Its events
// count once they are published, because the transaction may still be given up.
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

// eachPart calls pass with the events of a batch: with those of each atomic part together, and with
// others one by one. It leaves out parts that an earlier try published.
func eachPart(
	r storage.Reader, st *command.State, b *timeline.Batch, pass func(*timeline.Forecast, []timeline.NewEvent) error,
) error {
	f, err := timeline.NewForecast(r, st.Clock, &st.Policy, b)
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
