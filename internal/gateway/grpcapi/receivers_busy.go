package grpcapi

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A worker stops polling while all its slots are busy, which can take hours. The jobs of its last
// poll are still running then, so any of them shows that it remains a member of all polled groups.

// polledJob is one job that a poll has returned.
type polledJob struct {
	inFlight func() bool // asks the job's leader

	mu        sync.Mutex
	checkedAt time.Time
	running   bool
}

// isRunning reports whether a member holds the job. The receivers of a poll expire together, and
// share one request.
func (j *polledJob) isRunning() bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	if time.Since(j.checkedAt) >= receiverGrace {
		j.running = j.inFlight()
		j.checkedAt = time.Now()
	}
	return j.running
}

// pollEnd describes how a poll has ended, for each of its receivers.
type pollEnd struct {
	job        *polledJob // nil if the poll has no deliveries
	clientLeft bool       // the client has cancelled the poll, as a worker does when it stops
}

func (s *eventsServer) pollEnd(ctx context.Context, groups []*polledGroup) pollEnd {
	i := slices.IndexFunc(groups, func(g *polledGroup) bool { return len(g.Deliveries) > 0 })
	if i < 0 {
		return pollEnd{clientLeft: context.Cause(ctx) == context.Canceled}
	}
	topic := groups[i].topic
	group := groups[i].receiver.sub.Group().ID
	d := &groups[i].Deliveries[0]
	ref := events.Ref{Partition: d.Partition.Partition, Ref: timeline.Ref{Position: d.Event.Position}}
	inFlight := func() bool {
		found, err := s.timeline.Find(s.stopping, topic, &ref)
		if err != nil || found == nil {
			return false
		}
		return slices.ContainsFunc(found.Flights, func(f wire.Flight) bool { return f.Group == group })
	}
	return pollEnd{job: &polledJob{inFlight: inFlight}}
}
