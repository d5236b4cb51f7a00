package events_test

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	spreadPartitions = 6
	jobTime          = 200 * time.Millisecond
)

// spreadTopic has one range for each node. Its members use the leader of partition 0.
type spreadTopic struct {
	*world
	t       *testing.T
	gateway base.NodeID
	sent    atomic.Int64 // deliveries between nodes
	keys    int
}

func newSpreadTopic(t *testing.T, w *world, eventsEach, size int) *spreadTopic {
	w.well()
	topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: spreadPartitions}).Topic
	w.well()
	s := &spreadTopic{world: w, t: t}
	var leaders []base.NodeID
	for p := range base.Partition(spreadPartitions) {
		d, err := w.at(1).router.RangeAt(t.Context(), events.PartitionsSpan(topic.ID, p, p+1).Start)
		must(err)
		leaders = append(leaders, w.leader(d.Range))
		s.publish(p, eventsEach, size)
	}
	s.gateway = leaders[0]
	if slices.Min(leaders) == slices.Max(leaders) {
		t.Fatal("one node leads all ranges")
	}
	w.lose(func(_, _ base.NodeID, m *wire.Message) bool {
		if m.Call != nil && m.Call.Method == wire.MethodSessionEvents {
			var batch wire.SessionEvents
			must(batch.Decode(m.Call.Body))
			s.sent.Add(int64(len(batch.Deliveries)))
		}
		return false
	})
	return s
}

func (s *spreadTopic) publish(p base.Partition, count, size int) {
	batch := events.Batch{Topic: "t"}
	for ; len(batch.Events) < count; s.keys++ {
		e := timeline.NewEvent{OrderingKey: fmt.Append(nil, s.keys), Payload: make([]byte, size)}
		if events.PartitionOf(&e, spreadPartitions, 0) == p {
			batch.Events = append(batch.Events, e)
		}
	}
	must(failed(s.at(1).events.Publish(s.t.Context(), batch)))
}

func (s *spreadTopic) join(group string, kind timeline.MemberKind, policy timeline.Policy) *subscription.Subscription {
	policy.AckDeadlineMS = time.Hour.Milliseconds() // No event arrives twice.
	as := events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: policy}
	sub, err := s.at(s.gateway).events.Subscribe(s.t.Context(), "t", group, as,
		subscription.Identity{Member: wire.Member{Kind: kind}})
	must(err)
	return sub
}

// runJob takes one event, keeps the member busy for a while, and returns the index of its range.
func (s *spreadTopic) runJob(sub *subscription.Subscription) int {
	var got []wire.Delivery
	var err error
	if sub.Member().Polls() {
		got, err = pollOne(s.t.Context(), sub, subscription.Poll{Events: 1, Bytes: 1 << 20, Wait: time.Minute})
	} else {
		sub.Grant(1)
		got, err = sub.Next(s.t.Context())
		sub.Taken(1)
	}
	if len(got) != 1 {
		s.t.Fatalf("got %d events: %v", len(got), err)
	}
	<-time.After(jobTime)
	return int(got[0].Partition.Partition) * len(s.nodes) / spreadPartitions
}

func TestBusyMemberServesNearAndFarRangesAlike(t *testing.T) {
	const rounds = 12
	policies := map[string]timeline.Policy{"shared": {}, "ordered": {Mode: timeline.Ordered}, "limited": {MaxInFlight: 99}}
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, rounds*3, 0)
		w.latency.Store(int64(25 * time.Millisecond))
		for name, policy := range policies {
			for _, kind := range []timeline.MemberKind{timeline.BoundMember, timeline.PollingMember} {
				group := fmt.Sprint(name, kind)
				sub := s.join(group, kind, policy)
				s.sent.Store(0)
				jobs := make([]int, 3)
				for range rounds * 3 {
					jobs[s.runJob(sub)]++
				}
				sub.Close()
				if slices.Min(jobs) < rounds*2/3 || s.sent.Load() > rounds*3 {
					t.Errorf("%s: the ranges had %v jobs, for %d deliveries between nodes", group, jobs, s.sent.Load())
				}
			}
		}
	})
}

// Another member has emptied the ranges that await their turns.
func TestPollFindsTheOnlyEventWithoutWaitingForEachRange(t *testing.T) {
	const latency = 40 * time.Millisecond
	for _, wait := range []time.Duration{0, time.Minute} {
		inWorld(t, spreadPartitions, 1, func(t *testing.T, w *world) {
			s := newSpreadTopic(t, w, 1, 0)
			sub := s.join("g", timeline.PollingMember, timeline.Policy{})
			defer sub.Close()
			s.runJob(sub)
			rival := s.join("g", timeline.BoundMember, timeline.Policy{})
			defer rival.Close()
			for range spreadPartitions - 1 {
				s.runJob(rival)
			}
			s.publish(0, 1, 0)
			w.latency.Store(int64(latency))
			<-time.After(time.Second)
			began := time.Now()
			got, err := pollOne(t.Context(), sub, subscription.Poll{Events: 1, Bytes: 1 << 20, Wait: wait})
			if took := time.Since(began); len(got) != 1 || took > 5*latency {
				t.Errorf("a poll that waits %v got %d events after %v: %v", wait, len(got), took, err)
			}
		})
	}
}

func TestSilentRangesLoseTheirTurns(t *testing.T) {
	const jobs = 30
	inWorld(t, spreadPartitions, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, 2*jobs, 0)
		sub := s.join("g", timeline.PollingMember, timeline.Policy{})
		defer sub.Close()
		s.runJob(sub)
		w.lose(func(_, _ base.NodeID, m *wire.Message) bool {
			return m.Call != nil && m.Call.Method == wire.MethodSessionOpen
		})
		began := time.Now()
		for range jobs {
			s.runJob(sub)
		}
		if lost := time.Since(began) - jobs*jobTime; lost > 1500*time.Millisecond {
			t.Errorf("the member waited for %v", lost)
		}
	})
}

func TestPollsFetchLittleMoreThanTheirResponsesHold(t *testing.T) {
	const each, size = 20, 10_000
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, each, size)
		sub := s.join("g", timeline.PollingMember, timeline.Policy{})
		defer sub.Close()
		s.runJob(sub)
		for left := each*spreadPartitions - 1; left > 0; {
			got, err := pollOne(t.Context(), sub, subscription.Poll{Events: 100, Bytes: 3 * size, Wait: time.Minute})
			must(err)
			left -= len(got)
			<-time.After(jobTime)
		}
		if sent := s.sent.Load(); sent > each*spreadPartitions {
			t.Errorf("the nodes sent %d deliveries for %d events", sent, each*spreadPartitions)
		}
	})
}

func TestBatchesComeFullFromNearAndFarRanges(t *testing.T) {
	const batch, polls = 9, 3 * spreadPartitions
	inWorld(t, spreadPartitions, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, batch*polls, 0)
		s.gateway = s.gateway%spreadPartitions + 1 // The coordinator of limits is far too.
		w.latency.Store(int64(40 * time.Millisecond))
		for name, policy := range map[string]timeline.Policy{"shared": {}, "limited": {MaxInFlight: 9999}} {
			sub := s.join(name, timeline.PollingMember, policy)
			jobs := make([]int, spreadPartitions)
			for i := range polls {
				got, err := pollOne(t.Context(), sub, subscription.Poll{Events: batch, Bytes: 1 << 20})
				if len(got) != batch {
					t.Errorf("%s: poll %d got %d events: %v", name, i, len(got), err)
				}
				for _, d := range got {
					jobs[d.Partition.Partition]++
				}
				<-time.After(time.Second)
			}
			sub.Close()
			if slices.Min(jobs) != slices.Max(jobs) {
				t.Errorf("%s: the partitions had %v jobs", name, jobs)
			}
		}
	})
}

// The subscription of a poller ends during a long job.
func TestNewSubscriptionsBeginWithDifferentRanges(t *testing.T) {
	const subscriptions = 60
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, subscriptions, 0)
		var jobs [3]int
		for range subscriptions {
			sub := s.join("g", timeline.PollingMember, timeline.Policy{})
			jobs[s.runJob(sub)]++
			sub.Detach()
		}
		if slices.Min(jobs[:]) == 0 {
			t.Errorf("the ranges had %v jobs", jobs)
		}
	})
}

// Each event of the two other nodes needs 800 ms. Strict turns would run 25 local jobs.
func TestSlowRangesGetAnEvenShareOfTheTime(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, 60, 80_000)
		sub := s.join("g", timeline.BoundMember, timeline.Policy{})
		defer sub.Close()
		w.mu.Lock()
		w.byteTimes = map[[2]base.NodeID]time.Duration{}
		for _, n := range w.nodes {
			w.byteTimes[[2]base.NodeID{n.id, s.gateway}] = 10 * time.Microsecond
		}
		w.mu.Unlock()
		var jobs [3]int
		for began := time.Now(); time.Since(began) < 55*time.Second; {
			jobs[s.runJob(sub)]++
		}
		if jobs[0] < 50 || min(jobs[1], jobs[2]) < 10 {
			t.Errorf("the ranges had %v jobs", jobs)
		}
	})
}

func TestShortPollWaitsForACommitButNotForALimit(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, 2, 0)
		w.syncDelay.Store(int64(100 * time.Millisecond))
		sub := s.join("g", timeline.PollingMember, timeline.Policy{Mode: timeline.Ordered, MaxInFlight: 1})
		defer sub.Close()
		poll := subscription.Poll{Events: 1, Bytes: 1 << 20}
		if got, err := pollOne(t.Context(), sub, poll); len(got) != 1 {
			t.Errorf("below the limit, a poll got %d events: %v", len(got), err)
		}
		began := time.Now()
		got, err := pollOne(t.Context(), sub, poll)
		if took := time.Since(began); len(got) != 0 || took > 100*time.Millisecond {
			t.Errorf("at the limit, a poll got %d events after %v: %v", len(got), took, err)
		}
	})
}

func TestOneSlowTurnCostsARangeNoFurtherTurns(t *testing.T) {
	inWorld(t, spreadPartitions, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, 10, 0)
		sub := s.join("g", timeline.BoundMember, timeline.Policy{Mode: timeline.Ordered})
		defer sub.Close()
		for range spreadPartitions {
			s.runJob(sub)
		}
		w.syncDelay.Store(int64(400 * time.Millisecond))
		time.AfterFunc(50*time.Millisecond, func() { w.syncDelay.Store(0) })
		paused := s.runJob(sub)
		for range spreadPartitions - 1 {
			s.runJob(sub)
		}
		if next := s.runJob(sub); next != paused {
			t.Errorf("range %d got the turn of range %d", next, paused)
		}
	})
}

func TestStreamGetsOneBatchForEachGrant(t *testing.T) {
	const batch = 9
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		s := newSpreadTopic(t, w, batch, 0)
		sub := s.join("g", timeline.BoundMember, timeline.Policy{})
		defer sub.Close()
		w.latency.Store(int64(25 * time.Millisecond))
		for range 3 {
			<-time.After(jobTime)
			sub.Grant(batch)
			if got, err := sub.Next(t.Context()); len(got) != batch {
				t.Fatalf("got %d events: %v", len(got), err)
			}
		}
	})
}
