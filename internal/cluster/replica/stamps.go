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
	if r.leader != nil {
		r.leader.granted(now, g)
	}
}

// timestampFetch is one request for timestamps under way, with all that it is for. The first
// timestamp is the reads' and the advance's, so that the writes' are above it.
type timestampFetch struct {
	token   uint64
	reads   []*ReadIndex
	writes  []*Proposal
	advance bool
}

func (a *timestampFetch) size() int {
	n := len(a.writes)
	if len(a.reads) > 0 || a.advance {
		n++
	}
	return n
}

// timestampFetches are the requests for timestamps under way, oldest first.
type timestampFetches struct {
	inFlight []timestampFetch
	retryAt  clock.Mono // after a failure: none is made before then
	backoff  time.Duration
	lastErr  error
}

const (
	// maxFetches bounds the requests for timestamps that a range has under way.
	maxFetches = 4

	minFetchBackoff = 10 * time.Millisecond
	maxFetchBackoff = 100 * time.Millisecond
)

// shouldFetch says whether something waits for a timestamp and may be asked for.
func (l *leaderState) shouldFetch() bool {
	return len(l.fetches.inFlight) < maxFetches && l.fetches.retryAt == 0 &&
		(l.writesReadyToFetch() || len(l.reads.awaitingTimestamp) > 0 || l.firing.needsTimestamp)
}

// writesReadyToFetch says whether writes may ask now. While a save is under way they wait, so
// that all that come meanwhile share the next request, append, message and sync: fewer,
// larger batches carry a load with less work. Yet the oldest write waits for no more than
// the saves under way when it came and one more, because commands without a timestamp, such
// as acks, may keep a save under way for ever. None asks while writes are held: nothing could be
// appended.
func (l *leaderState) writesReadyToFetch() bool {
	return len(l.awaitingTimestamp) > 0 && !l.r.holds() && !l.waitsForSave(l.awaitingTimestamp[0])
}

// waitsForSave says whether a write without a timestamp waits for saves before it may ask.
func (l *leaderState) waitsForSave(p *Proposal) bool {
	if l.r.savesEnded == l.r.savesBegun {
		return false
	}
	return l.r.savesEnded <= p.savesBegun || plant.On(plant.AcksStarve)
}

// fetchTimestamps asks for the timestamps that this turn's requests need. They have all arrived, so the
// fetch begins after them (K3, T4).
func (l *leaderState) fetchTimestamps(now clock.Mono) {
	s := &l.fetches
	if s.retryAt != 0 && s.retryAt <= now {
		s.retryAt = 0
	}
	if !l.shouldFetch() {
		return
	}
	// Tokens are above those of earlier terms and of an earlier replica of the range on this
	// node, because their grants may still come.
	l.r.token = max(l.r.token+1, uint64(now))
	a := timestampFetch{token: l.r.token, reads: l.reads.awaitingTimestamp, advance: l.firing.needsTimestamp}
	l.reads.awaitingTimestamp, l.firing.needsTimestamp = nil, false
	if l.writesReadyToFetch() {
		a.writes, l.awaitingTimestamp = l.awaitingTimestamp, nil
	}
	if a.advance {
		l.firing.fetching = true
	}
	s.inFlight = append(s.inFlight, a)
	l.r.env.Timestamps(l.r.id, a.size(), a.token)
}

func (l *leaderState) granted(now clock.Mono, g TimestampGrant) {
	i := slices.IndexFunc(l.fetches.inFlight, func(a timestampFetch) bool { return a.token == g.Token })
	if i < 0 {
		return // an earlier term asked
	}
	a := l.fetches.inFlight[i]
	l.fetches.inFlight = slices.Delete(l.fetches.inFlight, i, i+1)
	if a.advance {
		l.firing.fetching = false
	}
	if g.Err != nil {
		l.retryFetch(now, a, g.Err)
		return
	}
	l.fetches.backoff, l.fetches.lastErr = 0, nil
	next := g.First
	if len(a.reads) > 0 || a.advance {
		for _, b := range a.reads {
			b.At = next
			l.admitRead(now, b)
		}
		if a.advance {
			l.firing.advance(now, next)
		}
		next++
	}
	if l.r.holds() { // who appends them stamps them
		l.awaitingTimestamp = append(l.dropPrewrites(a.writes), l.awaitingTimestamp...)
		return
	}
	if len(a.writes) > 0 {
		l.appendLazy() // before the stamps of the writes are compared with theirs
	}
	for _, p := range a.writes {
		switch cause := l.checkReservations(now, p); {
		case cause != nil:
			l.endTimestampRetry(p)
			if f := l.enqueueLockWaiter(now, p, fault.As(cause)); f != nil {
				p.Reject(f)
			}
		case p.needsTime || l.timestampUsable(next):
			l.append(p, next)
		default:
			l.retryTimestamp(p)
		}
		next++
	}
}

// retryFetch puts the requests of an ask that failed back, to ask again a little later.
func (l *leaderState) retryFetch(now clock.Mono, a timestampFetch, err error) {
	s := &l.fetches
	s.lastErr = err
	s.backoff = min(max(2*s.backoff, minFetchBackoff), maxFetchBackoff)
	s.retryAt = now.Add(s.backoff)
	l.awaitingTimestamp = append(l.dropPrewrites(a.writes), l.awaitingTimestamp...)
	l.reads.awaitingTimestamp = append(a.reads, l.reads.awaitingTimestamp...)
	l.firing.needsTimestamp = l.firing.needsTimestamp || a.advance
}

// noTimestamp says why a request got no timestamp.
func (l *leaderState) noTimestamp() *fault.Error {
	cause := "the oracle did not answer"
	if l.fetches.lastErr != nil {
		cause = l.fetches.lastErr.Error()
	}
	return fault.New(fault.Deadline, "no timestamp could be had for range %d: %s", l.r.id, cause).
		OnRange(base.SystemRange).WithRemedy(
		"see `almanac cluster status`: the system range needs a majority of its replicas")
}
