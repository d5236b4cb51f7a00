package replica

import (
	"fmt"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// awaitedScript drives an awaitedJobs, and records its responses.
type awaitedScript struct {
	awaitedJobs
	t         *testing.T
	responses []string
}

func jobsAt(seqs ...uint64) (jobs []timeline.JobRef) {
	for _, seq := range seqs {
		jobs = append(jobs, timeline.JobRef{Ref: timeline.Ref{Position: base.Position{Seq: seq}}})
	}
	return jobs
}

func (s *awaitedScript) ask(q wire.WatchJobs, settled ...int) {
	s.serve(1, &AwaitJobs{Request: q, Done: func(ended wire.EndedJobs, _ error) {
		s.responses = append(s.responses, fmt.Sprintf("group %d: %v, open: %v", q.Group, ended.Indexes, ended.Open))
	}}, settled)
}

func (s *awaitedScript) settle(group base.GroupID, seq uint64) {
	s.applied(1, &command.Effects{Groups: []command.GroupChange{{Group: group, Settled: []base.Position{{Seq: seq}}}}})
}

func (s *awaitedScript) expire() { s.run(s.next(1)) }

func (s *awaitedScript) want(responses ...string) {
	s.t.Helper()
	if !slices.Equal(s.responses, responses) {
		s.t.Fatalf("the responses are %q, want %q", s.responses, responses)
	}
	s.responses = nil
}

func (s *awaitedScript) wantNoWatch() {
	s.t.Helper()
	if s.queue.Len()+len(s.byID)+len(s.byJob)+s.jobs != 0 {
		s.t.Fatalf("%+v remains", s.awaitedJobs)
	}
}

func TestAwaitedJobsRespondOnceToEachWaiter(t *testing.T) {
	s := &awaitedScript{t: t}
	for g := base.GroupID(1); g <= 3; g++ {
		s.ask(wire.WatchJobs{Group: g, Jobs: jobsAt(0, 0, uint64(g))})
	}
	s.settle(2, 0)
	s.want("group 2: [0 1], open: false")
	s.applied(1, &command.Effects{
		Cancelled: []timeline.CancelResults{{Changes: []timeline.Changed{{Position: base.Position{Seq: 3}}}}},
	})
	s.want("group 3: [2], open: false")
	s.expire()
	s.want("group 1: [], open: false")
	s.wantNoWatch()
}

func TestAwaitedJobsCollectEndsBetweenRequests(t *testing.T) {
	s := &awaitedScript{t: t}
	s.ask(wire.WatchJobs{ID: 7, Group: 1, Jobs: jobsAt(0, 1, 2)}, 1)
	s.want("group 1: [1], open: true")
	s.settle(1, 1)
	s.settle(1, 2)
	s.settle(1, 2)
	for range 2 { // The first response is lost.
		s.ask(wire.WatchJobs{ID: 7, Group: 1, Seen: 1})
		s.want("group 1: [2], open: true")
	}
	for range 2 { // A retry replaces the held request.
		s.ask(wire.WatchJobs{ID: 7, Group: 1, Seen: 2})
	}
	s.want("group 1: [], open: false")
	s.settle(1, 0)
	s.want("group 1: [0], open: false")
	s.wantNoWatch()
}

func TestAwaitedJobsForgetAbandonedWatch(t *testing.T) {
	s := &awaitedScript{t: t}
	s.ask(wire.WatchJobs{ID: 7, Group: 1, Jobs: jobsAt(0)})
	s.expire()
	s.want("group 1: [], open: true")
	s.expire()
	s.ask(wire.WatchJobs{ID: 7, Group: 1})
	s.want("group 1: [], open: false")
	s.wantNoWatch()
}

func TestAwaitedJobsKeepNoJobsBeyondTheirLimit(t *testing.T) {
	s := &awaitedScript{t: t}
	s.ask(wire.WatchJobs{ID: 1, Group: 1, Jobs: make([]timeline.JobRef, maxAwaitedJobs)})
	s.ask(wire.WatchJobs{ID: 2, Group: 2, Jobs: jobsAt(1)})
	s.settle(2, 1)
	s.expire()
	s.want("group 1: [], open: true", "group 2: [], open: false")
}
