package events

import (
	"context"
	"math"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wait"
)

// "Waiting for results" in timeline/RECORDS.md explains this file.

const (
	// rereadIntervalPerJob paces the reads that find the ends which leaders do not report. The
	// interval grows with a stream's jobs, so that these reads cost a large stream no more than a
	// small one.
	rereadIntervalPerJob = 20 * time.Millisecond
	// minKeepAliveInterval is the shortest silence after which a stream sends an empty message.
	minKeepAliveInterval = time.Second
	// These bound the exponential backoff after a page was refused as busy. The longest delay is
	// below the time after which a leader closes an unused watch.
	minBusyDelay = 20 * time.Millisecond
	maxBusyDelay = replica.AwaitPeriod / 2
)

// StreamEndedJobs sends each job of a query once it has ended, until all have or the wait is over.
// The query must have OnlyEnded set. While leaders respond but no job ends, it sends an empty list
// every few seconds. Calls of `send` do not overlap, and each has memory reserved until it returns.
// A page that is refused as busy is retried until the wait is over.
func (g *Gateway) StreamEndedJobs(
	ctx context.Context, q *RecordQuery, memory *admission.MemoryLimiter, send func(Records) error,
) error {
	s := &endedStream{recordsRead: newRecordsRead(g, q), memory: memory, send: send, sentAt: g.store.Clock().Mono()}
	s.keepAlive = func() error { return s.sendList(nil) }
	return s.onGroup(ctx, func(waiting context.Context) error { return s.follow(ctx, waiting, s.jobs, recordsBytes) })
}

// endedStream is one call of StreamEndedJobs.
type endedStream struct {
	*recordsRead
	memory *admission.MemoryLimiter

	mu     sync.Mutex
	send   func(Records) error
	sentAt clock.Mono
}

func (s *endedStream) now() clock.Mono { return s.gateway.store.Clock().Mono() }

// unsent returns a new list of the jobs that the stream has not sent.
func unsent(jobs []*queriedJob) []*queriedJob {
	return slices.DeleteFunc(slices.Clone(jobs), func(j *queriedJob) bool { return j.sent })
}

// follow runs a goroutine for each range, so that a slow range delays only its own jobs. Their
// pages have about `bytes` in all.
func (s *endedStream) follow(ctx, waiting context.Context, jobs []*queriedJob, bytes int) error {
	jobs = unsent(jobs)
	if len(jobs) == 0 {
		return nil
	}
	ranges, err := s.byRange(ctx, jobs)
	if err != nil {
		return err
	}
	followers, ctx := errgroup.WithContext(ctx)
	waiting, stopWaiting := context.WithCancel(waiting)
	defer stopWaiting()
	defer context.AfterFunc(ctx, stopWaiting)()
	for _, jobs := range ranges {
		followers.Go(func() error {
			err := s.followRange(ctx, waiting, jobs, bytes/len(ranges))
			if hasSplit(err, jobs) {
				return s.follow(ctx, waiting, jobs, bytes/len(ranges))
			}
			return err
		})
	}
	return followers.Wait()
}

// followRange alternates between reading all unsent jobs of a range, and watching them.
func (s *endedStream) followRange(ctx, waiting context.Context, jobs []*queriedJob, bytes int) error {
	if refs := s.bareRefs(jobs); len(refs) > 0 {
		if err := s.gateway.resolve(ctx, s.topic, refs...); err != nil {
			return err
		}
		return s.follow(ctx, waiting, jobs, bytes)
	}
	// A stream that ends without an error must have read each job at least once.
	err := s.sendEnded(ctx, waiting, unsent(jobs), bytes)
	if err != nil {
		return err
	}
	for err == nil && waiting.Err() == nil {
		jobs = unsent(jobs)
		if len(jobs) == 0 {
			return nil
		}
		err = s.watch(ctx, waiting, jobs, bytes)
		if err == nil && waiting.Err() == nil {
			err = s.sendEnded(ctx, waiting, unsent(jobs), bytes)
		}
	}
	if waiting.Err() != nil && fault.KindOf(err) == fault.Busy {
		return nil // The caller's next wait gets the refused page.
	}
	return err
}

// watch sends the jobs that their leader names, until it is time to read all of them again.
func (s *endedStream) watch(ctx, waiting context.Context, jobs []*queriedJob, bytes int) error {
	request := s.watchRequest(jobs)
	request.ID = 1 + rand.Uint64N(math.MaxUint64)
	interval := max(replica.AwaitPeriod, time.Duration(len(s.jobs))*rereadIntervalPerJob)
	for end := s.now().Add(interval); s.now() < end; {
		hint, err := s.gateway.router.WatchJobs(waiting, request)
		if waiting.Err() != nil {
			return nil
		}
		if fault.KindOf(err) == fault.Deadline {
			return nil // The watch may have spent much of its timeout idle, so the next read decides.
		}
		if err != nil {
			return err
		}
		request.Jobs = nil
		request.Seen += uint32(len(hint.Indexes))
		var named []*queriedJob
		for _, i := range slices.Sorted(slices.Values(hint.Indexes)) {
			named = append(named, jobs[i])
		}
		if err := s.sendEnded(ctx, waiting, named, bytes); err != nil {
			return err
		}
		// The leader names a job only once, so one that is still unfinished needs a new watch.
		if !hint.Open || len(unsent(named)) > 0 {
			break
		}
	}
	return nil
}

// sendEnded reads jobs of one range, and sends those that have ended.
func (s *endedStream) sendEnded(ctx, waiting context.Context, jobs []*queriedJob, bytes int) (err error) {
	for len(jobs) > 0 {
		jobs, err = s.sendPage(ctx, waiting, jobs, bytes)
		if err != nil {
			return err
		}
	}
	return s.keepAlive()
}

func (s *endedStream) sendPage(
	ctx, waiting context.Context, jobs []*queriedJob, bytes int,
) (unread []*queriedJob, err error) {
	page := s.memory.Begin()
	defer page.Leave()
	found, unread, err := s.readPage(admission.With(ctx, page), waiting, jobs, bytes)
	if err != nil {
		return nil, err
	}
	for i := range found {
		s.jobs[found[i].Index].sent = true
	}
	return unread, s.sendList(found)
}

// readPage retries a read that is refused as busy, until the wait is over. If the stream ended
// instead, its client would open another, and make the overloaded node read all jobs again.
func (s *endedStream) readPage(
	ctx, waiting context.Context, jobs []*queriedJob, bytes int,
) (found []Record, unread []*queriedJob, err error) {
	_, releaseMemory := admission.Checkpoint(ctx)
	for delay := minBusyDelay; ; delay = backoff.Next(delay, minBusyDelay, maxBusyDelay) {
		found, unread, err = s.readRange(ctx, jobs, bytes)
		if fault.KindOf(err) != fault.Busy {
			return found, unread, err
		}
		releaseMemory()
		if err := s.keepAlive(); err != nil {
			return nil, nil, err
		}
		if !wait.Sleep(waiting, delay/2+rand.N(delay/2)) {
			return nil, nil, err
		}
	}
}

func (s *endedStream) sendList(list []Record) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(list) == 0 && s.now().Sub(s.sentAt) < minKeepAliveInterval {
		return nil
	}
	s.sentAt = s.now()
	return s.send(Records{List: list, NowMS: s.gateway.store.Timestamps().OracleTime()})
}
