package replica

import (
	"cmp"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// TimestampGrant is the response to Env.Timestamps. On success, it grants the requested number of
// timestamps, which start at First and are base.TimestampStep apart. Otherwise it holds an error.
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

// timestampFetch is one in-flight request to the timestamp oracle, together with the operations
// that are waiting for it. These can be reads, writes, and an advance of the range's replicated
// clock. The response has several timestamps. The reads and the advance share the first one,
// and the writes use the others.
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

// timestampFetches holds the in-flight fetches, oldest first, and the backoff state after a
// failure.
type timestampFetches struct {
	inFlight     []timestampFetch
	retryAt      clock.Mono // earliest time for the next fetch after a failure; otherwise 0
	backoff      time.Duration
	lastErr      error
	waitingSince clock.Mono // the first tick after the latest success at which a write waited, or 0
}

// watchTimestamps runs on every tick. It reports whether writes are waiting, and none has received
// a timestamp for seconds. The cause may be the oracle, a slow disk or a pause of the range.
func (l *leaderState) watchTimestamps(now clock.Mono) (stalled bool) {
	s := &l.fetches
	if len(l.awaitingTimestamp)+len(s.inFlight) == 0 {
		return false // The writes may have timed out, so their retries continue the wait.
	}
	s.waitingSince = cmp.Or(s.waitingSince, now)
	return now.Sub(s.waitingSince) >= membertime.LeaderSilence
}

const (
	// maxFetches limits the number of in-flight timestamp fetches per range.
	maxFetches = 4
	// maxFetchWrites is the most writes that the oracle can serve in one fetch, beside the reads.
	maxFetchWrites = oracle.MaxBatch/base.TimestampStep - 1

	minFetchBackoff = 10 * time.Millisecond
	maxFetchBackoff = 100 * time.Millisecond
)

// shouldFetch reports whether a request needs a timestamp and a fetch may start now.
func (l *leaderState) shouldFetch() bool {
	return len(l.fetches.inFlight) < maxFetches && l.fetches.retryAt == 0 &&
		(l.writesReadyToFetch() || len(l.reads.awaitingTimestamp) > 0 || l.firing.needsTimestamp)
}

// writesReadyToFetch reports whether the queued writes may fetch their timestamps now.
//
// Client writes wait while the replica is persisting log entries. All client writes that arrive in
// that time then share the next timestamp fetch, append, replication message and fsync. The wait is
// bounded: the oldest client write waits only for the log store writes that were in flight when it
// arrived, plus one more. Without the bound, a stream of commands that need no timestamp, such as
// acks, could starve client writes.
//
// No client write fetches a timestamp while the range's writes are paused, because it could not be
// appended to the log.
func (l *leaderState) writesReadyToFetch() bool {
	return len(l.awaitingTimestamp) > 0 && !l.r.holds() && !l.waitsForSave(l.awaitingTimestamp[0])
}

// waitsForSave reports whether the client write p must wait before it fetches a timestamp, because
// the replica is still persisting log entries. See writesReadyToFetch.
func (l *leaderState) waitsForSave(p *Proposal) bool {
	if l.r.savesEnded == l.r.savesBegun {
		return false
	}
	if disk := l.r.opts.DiskSpeed; disk != nil && disk.SlowCommits() {
		return false // Two more fsyncs could exceed the write's deadline.
	}
	return l.r.savesEnded <= p.savesBegun
}

// fetchTimestamps sends one request to the timestamp oracle on behalf of all queued requests that
// need a timestamp. It runs after the worker has emptied its mailbox. The fetch therefore starts
// after all of those requests have arrived (K3, T4).
func (l *leaderState) fetchTimestamps(now clock.Mono) {
	s := &l.fetches
	if s.retryAt != 0 && s.retryAt <= now {
		s.retryAt = 0
	}
	if !l.shouldFetch() {
		return
	}
	// The token identifies the fetch that a response belongs to. Responses can still arrive for
	// fetches from earlier terms, or from an earlier replica of this range on this node. Derive the
	// token from the clock, so that it is higher than all of their tokens.
	l.r.token = max(l.r.token+1, uint64(now))
	a := timestampFetch{token: l.r.token, reads: l.reads.awaitingTimestamp, advance: l.firing.needsTimestamp}
	l.reads.awaitingTimestamp, l.firing.needsTimestamp = nil, false
	if l.writesReadyToFetch() {
		a.writes, l.awaitingTimestamp = l.awaitingTimestamp, nil
		if len(a.writes) > maxFetchWrites {
			a.writes, l.awaitingTimestamp = a.writes[:maxFetchWrites:maxFetchWrites], a.writes[maxFetchWrites:]
		}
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
		return // the fetch belongs to an earlier term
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
	l.fetches.waitingSince = 0
	next := g.First
	if len(a.reads) > 0 || a.advance {
		for _, b := range a.reads {
			b.At = next
			l.admitRead(now, b)
		}
		if a.advance {
			l.firing.advance(now, next)
		}
		next += base.TimestampStep
	}
	if l.r.holds() { // writes are paused; requeue them, so that they get new timestamps later
		l.awaitingTimestamp = append(l.dropPrewrites(a.writes), l.awaitingTimestamp...)
		return
	}
	if len(a.writes) > 0 {
		l.appendLazy() // may raise lastTimestamp, which the loop below compares against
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
		next += base.TimestampStep
	}
}

// retryFetch requeues the requests of a failed fetch and schedules a retry with exponential
// backoff.
func (l *leaderState) retryFetch(now clock.Mono, a timestampFetch, err error) {
	s := &l.fetches
	s.lastErr = err
	s.backoff = backoff.Next(s.backoff, minFetchBackoff, maxFetchBackoff)
	s.retryAt = now.Add(s.backoff)
	l.awaitingTimestamp = append(l.dropPrewrites(a.writes), l.awaitingTimestamp...)
	l.reads.awaitingTimestamp = append(a.reads, l.reads.awaitingTimestamp...)
	l.firing.needsTimestamp = l.firing.needsTimestamp || a.advance
}

// noTimestamp returns the error for a request whose deadline passed while it waited for a
// timestamp.
func (l *leaderState) noTimestamp() *fault.Error {
	cause := "the timestamp oracle did not respond"
	if l.fetches.lastErr != nil {
		cause = l.fetches.lastErr.Error()
	}
	return fault.New(fault.Deadline, "cannot get a timestamp for range %d: %s", l.r.id, cause).
		OnRange(base.SystemRange).WithRemedy(
		"check `almanac cluster status`: the system range needs a majority of its replicas")
}
