package dispatch

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// limitSim is a deterministic simulation of the leaders of one topic, whose group 1 is limited. It
// checks the limits whenever a member starts a job.
type limitSim struct {
	fixture
	rng      *rand.Rand
	policy   timeline.Policy
	parts    uint32
	leaders  []*limitLeader
	network  []limitMessage
	lossy    bool // the network loses, duplicates and delays messages
	sent     int  // number of messages
	length   time.Duration
	running  []*limitJob
	starts   []clock.Mono
	finished map[base.Partition]int
	sessions uint64
}

type limitLeader struct {
	*Dispatcher
	sim      *limitSim
	in       Range
	cutUntil clock.Mono // until then, it has no contact with the other ranges
	woken    bool
}

type limitMessage struct {
	*wire.Permits
	at clock.Mono
}

type limitJob struct {
	wire.Delivery
	member uint64
	ends   clock.Mono
	spare  bool // it had a spare permit, so a crash may leave it unrecorded
}

func newLimitSim(t *testing.T, seed uint64, p timeline.Policy, ranges, perRange int) *limitSim {
	s := &limitSim{
		fixture: fixture{t: t, e: memengine.New(memengine.Options{}), now: clock.Mono(time.Second), nowMS: 10_000_000},
		rng:     rand.New(rand.NewPCG(seed, 0)), policy: p, parts: uint32(ranges * perRange),
		length: 100 * time.Millisecond, finished: map[base.Partition]int{},
	}
	p.AckDeadlineMS = 3_600_000
	for i := range s.parts {
		createGroup(t, s.e, 1, p, base.PartitionID{Topic: 7, Partition: base.Partition(i)})
	}
	for i := range ranges {
		s.elect(Range{Topic: 7, From: base.Partition(i * perRange), To: base.Partition((i + 1) * perRange)})
	}
	return s
}

func (s *limitSim) times() Times { return Times{Mono: s.now, OracleMS: s.nowMS, ClockMS: 1000} }

func (s *limitSim) leaderOf(p base.Partition) *limitLeader {
	return s.leaders[slices.IndexFunc(s.leaders, func(l *limitLeader) bool { return l.in.From <= p && p < l.in.To })]
}

func (l *limitLeader) partitionIDs() (parts []base.PartitionID) {
	for p := l.in.From; p < l.in.To; p++ {
		parts = append(parts, base.PartitionID{Topic: 7, Partition: p})
	}
	return parts
}

// elect gives a range a new leader. The earlier members claim nothing, so it knows only
// the recorded deliveries.
func (s *limitSim) elect(in Range) {
	s.running = slices.DeleteFunc(s.running, func(j *limitJob) bool {
		return j.spare && in.From <= j.Partition.Partition && j.Partition.Partition < in.To
	})
	in.Term, in.Partitions = in.Term+1, s.parts
	l := &limitLeader{Dispatcher: New(Options{SessionTimeout: time.Hour}), sim: s, in: in, woken: true}
	s.leaders = append(slices.DeleteFunc(s.leaders, func(o *limitLeader) bool { return o.in.From == in.From }), l)
	l.SetRange(s.now, in)
	must(s.t, l.Resume(s.times(), s.e, l.partitionIDs()))
	for range 3 {
		l.join()
	}
}

func (l *limitLeader) join() {
	s := l.sim
	s.sessions++
	id := SessionID{1, s.sessions}
	must(s.t, l.Open(s.now, s.e, id, l.partitionIDs(), 1))
	must(s.t, l.Adopt(s.times(), s.e, id, wire.Member{ID: id.ID}, nil))
	l.Refresh(s.now, id, SessionUpdate{Granted: 1 << 30})
}

func (s *limitSim) publish(p base.Partition, n int) {
	id := base.PartitionID{Topic: 7, Partition: p}
	publish(s.t, s.e, 1000, timeline.Batch{Partition: id, Events: make([]timeline.NewEvent, n)})
	l := s.leaderOf(p)
	l.Raised(id)
	l.woken = true
}

func (l *limitLeader) Confirm() bool { return true }

func (l *limitLeader) Send(m *wire.Permits) {
	s, copies, longest := l.sim, 1, 2*time.Millisecond
	if s.sent++; s.lossy && s.rng.IntN(10) == 0 {
		copies, longest = s.rng.IntN(3), 4*time.Second
	}
	for ; copies > 0 && s.now >= l.cutUntil; copies-- {
		s.network = append(s.network, limitMessage{m, s.now.Add(time.Duration(s.rng.Int64N(int64(longest))))})
	}
}

func (l *limitLeader) Record(c *timeline.Assign, done func(bool)) {
	b := l.sim.e.NewBatch(true)
	must(l.sim.t, timeline.ApplyAssign(b, c))
	must(l.sim.t, b.Commit(false))
	done(true)
}

// work does what a replica does in the iterations of its worker's loop.
func (l *limitLeader) work() {
	s := l.sim
	for more, rounds := true, 0; more; rounds++ {
		if rounds > 1000 {
			s.t.Fatal("the leader spins")
		}
		pumped, err := l.Pump(s.now, s.e, 1000, s.nowMS, l.Confirm, l.start)
		must(s.t, err)
		more, err = l.Coordinate(s.times(), s.e, l)
		must(s.t, err)
		if more = more || pumped; l.RecordingAwaited() {
			c := l.Recording(s.now, s.nowMS)
			l.Record(&c.Assign, func(committed bool) { l.RecordingDone(c, committed) })
		}
		for _, session := range l.sessions {
			more = more || len(session.untaken) > 0
			l.Refresh(s.now, session.id, SessionUpdate{Taken: session.emitted})
		}
	}
}

func (l *limitLeader) start(b Batch) {
	s := l.sim
	for _, d := range b.Deliveries {
		h := l.limits.holderOf(1)
		s.running = append(s.running, &limitJob{d, b.Session.ID, s.now.Add(s.length), h != nil && h.spare})
		s.starts = append(s.starts, s.now)
	}
	if limit := int(s.policy.MaxInFlight); limit != 0 && len(s.running) > limit {
		s.t.Fatalf("%v: %d jobs run, but the limit is %d", time.Duration(s.now), len(s.running), limit)
	}
	for i, rate := 0, s.policy.RateEvents; rate != 0 && i < len(s.starts); i++ {
		seconds := s.now.Sub(s.starts[i]).Seconds()
		allowed := rate * (seconds + 1)
		if rate < 1 {
			allowed++
		}
		if n := len(s.starts) - i; float64(n) > allowed+1e-6 {
			s.t.Fatalf("%v: %d jobs have started in %v s, but the rate is %v", time.Duration(s.now), n, seconds, rate)
		}
	}
}

// run lets time pass. A leader works only when a message, an ack, a timer or a tick wakes it.
func (s *limitSim) run(d time.Duration) {
	for end := s.now.Add(d); s.now < end; {
		s.now, s.nowMS = s.now.Add(time.Millisecond), s.nowMS+1
		s.network = slices.DeleteFunc(s.network, func(m limitMessage) bool {
			if l := s.leaderOf(m.Partition); m.at <= s.now && s.now >= l.cutUntil {
				must(s.t, l.ReceivePermits(s.times(), s.e, m.Permits))
				l.woken = true
			}
			return m.at <= s.now
		})
		s.running = slices.DeleteFunc(s.running, func(j *limitJob) bool {
			if j.ends <= s.now {
				l := s.leaderOf(j.Partition.Partition)
				s.d, l.woken = l.Dispatcher, true
				s.settle(&timeline.Settle{Batches: []timeline.SettleBatch{
					{Partition: j.Partition, Group: 1, Acks: []base.Position{j.Event.Position}},
				}})
				s.finished[j.Partition.Partition]++
			}
			return j.ends <= s.now
		})
		for _, l := range s.leaders {
			if at := l.NextGrant(); l.woken || at != 0 && at <= s.now || s.nowMS%100 == 0 && l.limits.needsTicks() {
				l.woken = false
				l.work()
			}
		}
	}
}

// disturb changes a leader, splits a range, cuts one off, or lets a member die.
func (s *limitSim) disturb() {
	l := s.leaders[s.rng.IntN(len(s.leaders))]
	switch left, right := l.in, l.in; s.rng.IntN(5) {
	case 0:
		s.elect(s.leaderOf(0).in)
	case 1:
		s.elect(l.in)
	case 2:
		if middle := (l.in.From + l.in.To) / 2; middle > l.in.From {
			left.To, left.SpanEpoch, right.From, right.SpanEpoch = middle, l.in.SpanEpoch+1, middle, l.in.SpanEpoch+1
			right.Term = 0
			s.elect(left)
			s.elect(right)
		}
	case 3:
		l.cutUntil = s.now.Add(time.Duration(s.rng.IntN(5000)) * time.Millisecond)
	case 4:
		id := l.sessions[0].id
		s.running = slices.DeleteFunc(s.running, func(j *limitJob) bool { return j.member == id.ID })
		l.Close(id, nil, math.MaxUint64)
		l.join()
		l.woken = true
	}
}

var limitedPolicies = []timeline.Policy{
	{MaxInFlight: 1}, {MaxInFlight: 12}, {RateEvents: 0.2}, {RateEvents: 1}, {RateEvents: 50},
	{RateEvents: 20, MaxInFlight: 3},
}

func TestLimitsHoldUnderFaults(t *testing.T) {
	for _, p := range limitedPolicies {
		for seed := range uint64(4) {
			t.Run(fmt.Sprintf("%d in flight, rate %v, seed %d", p.MaxInFlight, p.RateEvents, seed), func(t *testing.T) {
				s := newLimitSim(t, seed, p, 2, 4)
				s.lossy = true
				for range 40 {
					s.length = [...]time.Duration{50, 500, 6000}[s.rng.IntN(3)] * time.Millisecond
					s.publish(base.Partition(s.rng.IntN(8)), 30)
					s.run(time.Duration(s.rng.IntN(2000)) * time.Millisecond)
					s.disturb()
				}
				s.lossy, s.length = false, 50*time.Millisecond
				s.run(10 * time.Second)
				clear(s.finished)
				for p := range base.Partition(8) {
					s.publish(p, 1)
				}
				for end := s.now.Add(5 * time.Minute); len(s.finished) < 8; s.run(time.Second) {
					if s.now > end {
						t.Fatalf("only these partitions make progress: %v", s.finished)
					}
				}
			})
		}
	}
}

func TestLimitsAreReached(t *testing.T) {
	for _, p := range limitedPolicies {
		for _, c := range []struct{ ranges, perRange, loaded int }{{1, 8, 8}, {8, 1, 1}, {8, 1, 8}, {16, 4, 64}} {
			t.Run(fmt.Sprintf("%d in flight, rate %v, %+v", p.MaxInFlight, p.RateEvents, c), func(t *testing.T) {
				s := newLimitSim(t, 1, p, c.ranges, c.perRange)
				for i := range c.loaded {
					s.publish(base.Partition(int(s.parts)-1-i), 1600/c.loaded)
				}
				s.run(3 * time.Second)
				before, want := len(s.starts), float64(p.MaxInFlight)/s.length.Seconds()
				reason := wire.InFlightLimited
				if p.RateEvents != 0 {
					want, reason = p.RateEvents, wire.RateLimited
				}
				if s.run(10 * time.Second); float64(len(s.starts)-before) < math.Floor(0.9*10*want) {
					t.Errorf("%d jobs have started in 10 s, want %v", len(s.starts)-before, 10*want)
				}
				if want >= 10 && len(s.finished) != c.loaded {
					t.Errorf("only these partitions make progress: %v", s.finished)
				}
				last := base.PartitionID{Topic: 7, Partition: base.Partition(s.parts - 1)}
				if got := s.leaderOf(last.Partition).DeliveryStatus(last, 1).Pause; got != reason {
					t.Errorf("the partition waits for %d, want %d", got, reason)
				}
				if c.ranges == 1 && s.sent > 0 {
					t.Errorf("a topic in one range has needed %d messages", s.sent)
				}
			})
		}
	}
}

func TestIdleLimitedGroupSendsNoMessages(t *testing.T) {
	for _, p := range append(limitedPolicies, timeline.Policy{RateEvents: 1.0 / 3600}, timeline.Policy{}) {
		s := newLimitSim(t, 1, p, 4, 2)
		s.publish(5, 1)
		s.run(5 * time.Second)
		before := s.sent
		if s.run(10 * time.Second); s.finished[5] != 1 || s.sent > before || !p.LimitsGroup() && s.sent > 0 {
			t.Errorf("%+v: %d jobs have finished, and %d messages follow", p, s.finished[5], s.sent-before)
		}
		if slices.ContainsFunc(s.leaders, func(l *limitLeader) bool { return l.limits.needsTicks() }) {
			t.Errorf("%+v: a leader needs ticks", p)
		}
	}
}

func TestRateContinuesWithoutARangeThatIsCutOff(t *testing.T) {
	s := newLimitSim(t, 1, timeline.Policy{RateEvents: 2}, 3, 1)
	s.publish(1, 100)
	s.publish(2, 100)
	s.run(5 * time.Second)
	s.leaderOf(2).cutUntil = s.now.Add(time.Hour)
	s.elect(s.leaderOf(0).in)
	s.run(5 * time.Second)
	before := s.finished[1]
	if s.run(10 * time.Second); s.finished[1]-before < 18 {
		t.Errorf("%d jobs have finished in 10 s", s.finished[1]-before)
	}
}

func TestIdleGroupIsCountedBeforeARangeIsCutOff(t *testing.T) {
	for _, elections := range []int{0, 1} {
		s := newLimitSim(t, 1, timeline.Policy{MaxInFlight: 3}, 2, 1)
		s.run(time.Second)
		for range elections {
			s.elect(s.leaderOf(0).in)
			first := s.leaderOf(0)
			for _, busy := range first.sessions {
				busy.granted = 0
			}
			s.run(time.Second)
			first.join()
		}
		s.leaderOf(1).cutUntil = s.now.Add(time.Hour)
		s.publish(0, 10)
		s.run(time.Second)
		if n := s.finished[0]; n != 10 {
			t.Errorf("after %d elections, the healthy range has run %d of 10 jobs", elections, n)
		}
	}
}

func TestLoweredLimitVoidsSparePermits(t *testing.T) {
	for _, c := range []struct{ from, to timeline.Policy }{
		{timeline.Policy{MaxInFlight: 1000}, timeline.Policy{MaxInFlight: 1}},
		{timeline.Policy{RateEvents: 1000}, timeline.Policy{RateEvents: 2}},
	} {
		s := newLimitSim(t, 1, c.from, 2, 1)
		for range 30 {
			s.publish(1, 1)
			s.run(200 * time.Millisecond)
		}
		s.policy, c.to.Version, c.to.AckDeadlineMS = c.to, 1, 3_600_000
		for _, l := range s.leaders {
			p := l.partitionIDs()[0]
			createGroup(t, s.e, 1, c.to, p)
			must(t, l.Changed(s.e, &command.GroupChange{Partition: p, Group: 1}))
			l.woken = true
		}
		s.starts = nil
		s.publish(1, 500)
		if s.run(50 * time.Millisecond); len(s.starts) > 2 {
			t.Errorf("%+v: %d jobs have started at once", c.to, len(s.starts))
		}
		if s.run(5 * time.Second); len(s.starts) < 5 {
			t.Errorf("%+v: only %d jobs have started", c.to, len(s.starts))
		}
	}
}
