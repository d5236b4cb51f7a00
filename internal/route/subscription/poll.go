package subscription

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A poll visits its groups in order of priority. It passes on to the next group only when the
// leaders have no more events for it, and then waits in line at all groups that it has passed.

const (
	// maxLinger limits how long a poll that has an event waits for more, after minPollWait.
	maxLinger = 10 * time.Millisecond
	// minPollWait gives idle ranges time to deliver the events that were just published.
	minPollWait = 50 * time.Millisecond
	// minEmptyTurns is how many groups a poll asks in vain before it asks several at once.
	minEmptyTurns = 8
)

// Poll is one client's request for events.
type Poll struct {
	Events int // maximum number of events
	Bytes  int // maximum size of the events, not counting the last
	Wait   time.Duration
	Name   string // the client's name in lists of running events
}

// Polled is the result of a poll for one subscription. At most one of its fields is set.
type Polled struct {
	Deliveries []wire.Delivery
	Err        error
}

// Receive waits for deliveries from any of a Manager's subscriptions, whose members must poll, and
// starts their ack deadlines. It prefers the earlier subscriptions, and returns a result for each.
// There are no deliveries if the time runs out, or if their leader has just changed. A subscription
// has an error if it has ended, or if the time runs out while the node reaches no leader of its
// topic.
//
// The caller must call `release` once it has sent the deliveries, which frees their memory.
func Receive(ctx context.Context, from []*Subscription, limits Poll) (_ []Polled, release func()) {
	if len(from) == 0 {
		return nil, func() {}
	}
	m := from[0].manager
	p := &poll{
		left: limits, clock: m.store.Clock(), began: m.store.Clock().Mono(),
		wake: make(chan struct{}, 1), sources: make([]pollSource, len(from)),
	}
	for i, s := range from {
		p.sources[i].sub = s
	}
	err := p.collect(ctx)
	for i := range p.sources {
		p.sources[i].stopWaiting(p, err)
	}
	results := make([]Polled, len(from))
	for i := range p.sources {
		results[i] = p.sources[i].confirm(ctx)
	}
	return results, p.release
}

// poll is one call of Receive.
type poll struct {
	left        Poll // the limits, less what the poll has taken
	clock       clock.Clock
	began       clock.Mono
	lingerUntil clock.Mono // 0 until the poll has seen a delivery
	hasEvents   bool
	emptyTurns  int // the number of sources whose leaders the poll has asked in vain
	sources     []pollSource
	wake        chan struct{} // signals a change of a subscription; capacity 1
}

// pollPause says how long a poll sleeps unless it is woken. The zero value ends the poll.
type pollPause struct {
	until     clock.Mono
	turnEnded <-chan struct{} // may be nil
}

// collect takes deliveries until the poll is full, until it has all that the ranges are expected to
// deliver, or until its time is up.
func (p *poll) collect(ctx context.Context) error {
	for {
		now := p.clock.Mono()
		pause := p.visitSources(now)
		if pause.until <= now {
			return nil
		}
		select {
		case <-ctx.Done():
			return PollError(ctx)
		case <-time.After(pause.until.Sub(now)):
		case <-pause.turnEnded:
		case <-p.wake:
		}
	}
}

func (p *poll) visitSources(now clock.Mono) pollPause {
	waiting := false
	for i := range p.sources {
		source := &p.sources[i]
		if pause, passed := source.visit(p, now); !passed {
			p.askAhead(p.sources[i+1:], now)
			return pause
		}
		waiting = waiting || source.state != sourceDone
	}
	if p.hasEvents || !waiting {
		return pollPause{}
	}
	return pollPause{until: p.began.Add(max(p.left.Wait, minPollWait))}
}

// askAhead asks as many later sources as have turned out to be empty. The first poll of thousands
// of groups would otherwise need a round trip for each. It still takes their events in order.
func (p *poll) askAhead(later []pollSource, now clock.Mono) {
	if p.emptyTurns < minEmptyTurns || p.lingerUntil != 0 {
		return
	}
	for i := range min(p.emptyTurns, len(later)) {
		later[i].askEarly(p, now)
	}
}

// patience returns the time until which the poll waits for deliveries that a leader has announced.
// That can exceed the poll's wait, because an empty response would be wrong. A source that was
// asked late still has time to respond.
func (p *poll) patience(askedAt clock.Mono) clock.Mono {
	if p.hasEvents {
		return p.lingerUntil
	}
	return max(p.began.Add(membertime.Contact), askedAt.Add(minPollWait))
}

// noteDelivery starts the time within which the poll fills its batch.
func (p *poll) noteDelivery(now clock.Mono) {
	if p.lingerUntil == 0 {
		p.lingerUntil = max(p.began.Add(minPollWait), now.Add(maxLinger))
	}
}

func (p *poll) release() {
	for i := range p.sources {
		p.sources[i].release()
	}
}

// PollError returns the error of a poll whose context has ended.
func PollError(ctx context.Context) error {
	if ctx.Err() == context.DeadlineExceeded {
		return fault.Wrap(fault.Deadline, ctx.Err(), "the poll timed out before its wait had ended").
			WithRemedy("allow the call more time than its wait")
	}
	return fault.Wrap(fault.Cancelled, ctx.Err(), "the request was cancelled")
}
