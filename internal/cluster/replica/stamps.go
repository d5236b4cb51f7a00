package replica

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// TimestampGrant answers Env.Stamps: n timestamps from First on, or why there are none.
type TimestampGrant struct {
	notice
	Token uint64
	First base.Timestamp
	Err   error
}

func (g TimestampGrant) deliver(r *Replica, now clock.Mono) {
	if r.orderer != nil {
		r.orderer.granted(now, g)
	}
}

// ask is one request for timestamps under way, with all that it is for. The first
// timestamp is the reads' and the advance's, so that the writes' are above it.
type ask struct {
	token   uint64
	reads   []*ReadIndex
	writes  []*Proposal
	advance bool
}

func (a *ask) size() int {
	n := len(a.writes)
	if len(a.reads) > 0 || a.advance {
		n++
	}
	return n
}

// asks are the requests for timestamps under way, oldest first.
type asks struct {
	underWay []ask
	retryAt  clock.Mono // after a failure: none is made before then
	backoff  time.Duration
	lastErr  error
}

const (
	// maxAsks bounds the requests for timestamps that a range has under way.
	maxAsks = 4

	stampRetryMin = 10 * time.Millisecond
	stampRetryMax = 100 * time.Millisecond
)

// wantsStamps says whether something waits for a timestamp and may be asked for.
func (o *orderer) wantsStamps() bool {
	return len(o.asks.underWay) < maxAsks && o.asks.retryAt == 0 &&
		(o.writesWantStamps() || len(o.reads.unstamped) > 0 || o.firing.wanted)
}

// writesWantStamps says whether writes may ask now. While a save is under way they wait, so
// that all that come meanwhile share the next request, append, message and sync: fewer,
// larger batches carry a load with less work. Yet the oldest write waits for no more than
// the saves under way when it came and one more, because commands without a timestamp, such
// as acks, may keep a save under way for ever. None asks while writes are held: nothing could be
// appended.
func (o *orderer) writesWantStamps() bool {
	return len(o.unstamped) > 0 && !o.r.holds() && !o.waitsForSave(o.unstamped[0])
}

// waitsForSave says whether a write without a timestamp waits for saves before it may ask.
func (o *orderer) waitsForSave(p *Proposal) bool {
	if o.r.savesEnded == o.r.savesBegun {
		return false
	}
	return o.r.savesEnded <= p.savesBegun || plant.On(plant.AcksStarve)
}

// ask asks for the timestamps that this turn's requests need. They have all arrived, so the
// fetch begins after them (K3, T4).
func (o *orderer) ask(now clock.Mono) {
	s := &o.asks
	if s.retryAt != 0 && s.retryAt <= now {
		s.retryAt = 0
	}
	if !o.wantsStamps() {
		return
	}
	// Tokens are above those of earlier terms and of an earlier replica of the range on this
	// node, because their grants may still come.
	o.r.token = max(o.r.token+1, uint64(now))
	a := ask{token: o.r.token, reads: o.reads.unstamped, advance: o.firing.wanted}
	o.reads.unstamped, o.firing.wanted = nil, false
	if o.writesWantStamps() {
		a.writes, o.unstamped = o.unstamped, nil
	}
	if a.advance {
		o.firing.asked = true
	}
	s.underWay = append(s.underWay, a)
	o.r.env.Timestamps(o.r.id, a.size(), a.token)
}

func (o *orderer) granted(now clock.Mono, g TimestampGrant) {
	i := slices.IndexFunc(o.asks.underWay, func(a ask) bool { return a.token == g.Token })
	if i < 0 {
		return // an earlier term asked
	}
	a := o.asks.underWay[i]
	o.asks.underWay = slices.Delete(o.asks.underWay, i, i+1)
	if a.advance {
		o.firing.asked = false
	}
	if g.Err != nil {
		o.askAgain(now, a, g.Err)
		return
	}
	o.asks.backoff, o.asks.lastErr = 0, nil
	next := g.First
	if len(a.reads) > 0 || a.advance {
		for _, b := range a.reads {
			b.At = next
			o.promise(now, b)
		}
		if a.advance {
			o.firing.advance(now, next)
		}
		next++
	}
	if o.r.holds() { // who appends them stamps them
		o.unstamped = append(o.holdBack(a.writes), o.unstamped...)
		return
	}
	if len(a.writes) > 0 {
		o.appendLazy() // before the stamps of the writes are compared with theirs
	}
	for _, p := range a.writes {
		switch why := o.allow(now, p); {
		case why != nil:
			o.forget(p)
			if f := o.park(now, p, fault.As(why)); f != nil {
				p.Reject(f)
			}
		case p.timed || o.stampable(next):
			o.append(p, next)
		default:
			o.restamp(p)
		}
		next++
	}
}

// askAgain puts the requests of an ask that failed back, to ask again a little later.
func (o *orderer) askAgain(now clock.Mono, a ask, err error) {
	s := &o.asks
	s.lastErr = err
	s.backoff = min(max(2*s.backoff, stampRetryMin), stampRetryMax)
	s.retryAt = now.Add(s.backoff)
	o.unstamped = append(o.holdBack(a.writes), o.unstamped...)
	o.reads.unstamped = append(a.reads, o.reads.unstamped...)
	o.firing.wanted = o.firing.wanted || a.advance
}

// noStamp says why a request got no timestamp.
func (o *orderer) noStamp() *fault.Error {
	why := "the oracle did not answer"
	if o.asks.lastErr != nil {
		why = o.asks.lastErr.Error()
	}
	return fault.New(fault.Deadline, "no timestamp could be had for range %d: %s", o.r.id, why).
		OnRange(base.SystemRange).WithRemedy(
		"see `almanac cluster status`: the system range needs a majority of its replicas")
}
