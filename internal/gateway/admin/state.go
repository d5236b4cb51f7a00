package admin

import (
	"cmp"
	"context"
	"slices"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// state is a Prometheus collector. It reads the node's current state at each scrape, and reports it
// as metrics.
type state struct{ *Server }

// Describe implements prometheus.Collector.
func (s state) Describe(ch chan<- *prometheus.Desc) {
	for _, m := range table {
		if m.desc != nil && !slices.Contains(healthMetrics, m) {
			ch <- m.desc
		}
	}
}

// healthState is the collector of the metrics that reveal no more than the health checks and the
// index page, which need no credentials.
type healthState struct{ *Server }

var healthMetrics = []*metric{nodeInfo, nodeUp, nodeMember, nodeDiskScarce, rangesLeaderless, oraclePhase}

// Describe implements prometheus.Collector.
func (s healthState) Describe(ch chan<- *prometheus.Desc) {
	for _, m := range healthMetrics {
		ch <- m.desc
	}
}

// Collect implements prometheus.Collector.
func (s healthState) Collect(metrics chan<- prometheus.Metric) {
	ch, m := sink(metrics), s.joined()
	ch.put(nodeInfo, 1, s.opts.Version)
	ch.put(nodeUp, boolValue(s.opts.Failed() == nil))
	ch.put(nodeMember, boolValue(m != nil))
	if s.opts.Disk != nil {
		ch.put(nodeDiskScarce, boolValue(s.disk().LowDisk()))
	}
	if m == nil {
		return
	}
	leaderless, phase := 0, oracle.Idle
	for _, v := range m.Replicas() {
		if v.Leader == 0 {
			leaderless++
		}
		if v.Oracle != nil {
			phase = v.Oracle.Phase
		}
	}
	ch.put(rangesLeaderless, float64(leaderless))
	for p := oracle.Idle; p <= oracle.Issuing; p++ {
		ch.put(oraclePhase, boolValue(p == phase), p.String())
	}
}

// sink receives the metric values during a scrape.
type sink chan<- prometheus.Metric

func (ch sink) put(m *metric, v float64, labels ...string) {
	t := prometheus.GaugeValue
	if m.kind == counter {
		t = prometheus.CounterValue
	}
	ch <- prometheus.MustNewConstMetric(m.desc, t, v, labels...)
}

func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// Collect implements prometheus.Collector.
func (s state) Collect(metrics chan<- prometheus.Metric) {
	ch := sink(metrics)
	ch.put(nodeMemoryLimit, float64(s.opts.Memory))
	if s.opts.Parts != nil {
		for _, p := range s.opts.Parts() {
			ch.put(memoryBudget, float64(p.Budget), p.Name)
			if p.Counted {
				ch.put(memoryUsed, float64(p.Used), p.Name)
			}
		}
	}
	if s.opts.Disk != nil {
		c := s.disk()
		ch.put(nodeDiskSize, float64(c.DiskTotal))
		ch.put(nodeDiskFree, float64(c.DiskFree))
	}
	if s.opts.LogDropped != nil {
		ch.put(nodeLogDropped, float64(s.opts.LogDropped()))
	}
	if s.opts.AuditLost != nil {
		ch.put(nodeAuditLost, float64(s.opts.AuditLost()))
	}
	if s.opts.ClockError != nil {
		ch.put(nodeClockError, s.opts.ClockError().Seconds())
	}
	if s.opts.CertificateExpiry != nil {
		ch.put(nodeCertificate, float64(max(s.opts.CertificateExpiry().Unix(), 0)))
	}
	m := s.joined()
	if m == nil {
		return
	}
	if size, err := m.StateBytes(); err == nil { // other components report a failure of the store
		ch.put(stateBytes, float64(size))
	}
	replicas := m.Replicas()
	sum := summarize(replicas, oracleNow(m).Milliseconds())
	ch.put(rangesHeld, float64(sum.held))
	ch.put(rangesLed, float64(sum.led))
	ch.put(rangesServing, float64(sum.serving))
	ch.put(rangesAsleep, float64(sum.asleep))
	ch.put(rangesApplyLag, float64(sum.applyLag))
	ch.put(rangesUncommitted, float64(sum.uncommitted))
	ch.put(historyBytes, float64(sum.old))
	ch.put(locksHeld, float64(sum.locks))
	ch.put(locksOldest, float64(sum.lockedMS)/1000)
	ch.put(commandsParked, float64(sum.lockWaiters))
	ch.put(guardsWaiting, float64(openEvents(m, replicas)))
	collectReads(ch, m.Reads(), &sum)
	collectWatches(ch, m)
	ch.put(leasesHeld, float64(sum.keyLeases))
	ch.put(sessionsOpen, float64(sum.sessions))
	ch.put(eventsOverdue, float64(sum.overdueMS)/1000)
	ch.put(eventsInFlight, float64(sum.dispatch.InFlight))
	for reason := wire.Paused; reason < wire.Pauses; reason++ {
		ch.put(partitionsPaused, float64(sum.dispatch.Paused[reason]), reason.String())
	}
	s.collectBacklogs(ch, m, &sum.dispatch)
	collectOracle(ch, sum.oracle)
	ch.put(replicasDamaged, float64(len(m.Damaged())))
	ch.put(nodeDiskDelay, float64(m.DiskHealth().DelayMS)/1000)
	for _, d := range m.Detours() {
		ch.put(nodeLinkBroken, 1, strconv.FormatUint(uint64(d.Peer), 10))
	}
	if n, known := m.DeadNodes(); known {
		ch.put(nodesDead, float64(n))
	}
	if at := m.LastScrub(); at != 0 {
		ch.put(scrubLastSuccess, float64(at))
	}
	if m.LevelKnown() {
		ch.put(upgradeFinalized, boolValue(m.Level() >= command.Level))
	}
	if last, known := m.LastBackup(); known {
		ch.put(backupLastSuccess, float64(last.At.Millis())/1000)
		ch.put(backupInterval, float64(last.IntervalMS)/1000)
	}
}

func collectWatches(ch sink, m Member) {
	w, lagMS := m.WatchStats(), int64(0)
	if w.Position != 0 {
		lagMS = max(0, oracleNow(m).Milliseconds()-w.Position.Millis())
	}
	ch.put(watchesOpen, float64(w.Watches))
	ch.put(watchesSlow, float64(w.Slow))
	ch.put(watchesLag, float64(lagMS)/1000)
}

func collectReads(ch sink, r store.Reads, s *summary) {
	for p := wire.PathClean; p < wire.ReadPaths; p++ {
		ch.put(readsServed, float64(r.Served[p]), p.String())
	}
	ch.put(chainQuestions, float64(r.TailQueries))
	ch.put(chainLease, r.Lease.Seconds())
	ch.put(chainDirty, float64(s.dirty))
	for role := base.RoleServing; role <= base.RoleOut; role++ {
		ch.put(chainReplicas, float64(s.roles[role]), role.String())
	}
}

func (s state) collectBacklogs(ch sink, m Member, load *dispatch.Load) {
	pending, groups := m.Backlogs(context.Background(), s.opts.Groups)
	nowMS, undelivered := oracleNow(m).Milliseconds(), -int64(load.InFlight)
	retrying, dead := uint64(0), uint64(0)
	age := func(sinceMS int64) float64 {
		if sinceMS == 0 {
			return 0
		}
		return float64(max(0, nowMS-sinceMS)) / 1000
	}
	for _, g := range groups {
		undelivered += int64(g.Lag - g.Retrying)
		retrying, dead = retrying+g.Retrying, dead+g.Dead
		name := cmp.Or(g.Group, "other")
		ch.put(groupLag, float64(g.Lag), g.Topic, name)
		ch.put(groupAge, age(g.OldestMS), g.Topic, name)
		ch.put(groupBlockedKeys, float64(g.BlockedKeys), g.Topic, name)
		ch.put(groupReadyAge, age(g.ReadyMS), g.Topic, name)
	}
	ch.put(eventsPending, float64(pending))
	ch.put(eventsRetrying, float64(retrying))
	ch.put(eventsDead, float64(dead))
	ch.put(eventsUndelivered, float64(max(0, undelivered)))
}

// summary aggregates the status of all replicas on a node.
type summary struct {
	held, led, serving    int
	asleep                int
	applyLag, uncommitted uint64                // in log entries; the maximum over all replicas
	dirty                 int                   // log entries that chain replicas have not applied yet
	roles                 [base.RoleOut + 1]int // number of chain replicas in each role
	old                   int64                 // bytes of old versions of keys
	locks                 uint64                // number of transaction locks
	keyLeases             int
	lockedMS              int64 // age of the oldest lock
	lockWaiters           int   // commands in lock wait queues
	sessions              int
	dispatch              dispatch.Load
	overdueMS             int64
	oracle                *oracle.Status // nil if the oracle runs on another node
}

// openEvents counts the events whose guard is waiting to be evaluated. A guard is a condition on
// keys. Only ranges that this node leads are counted.
func openEvents(m Member, replicas []*replica.Visible) (n int) {
	const maxPerRange = 1000 // count at most this many events in each range
	for _, v := range replicas {
		if v.Serving && v.Descriptor.Topic != 0 {
			left := maxPerRange
			// A read error is ignored here, because other components report it.
			_ = m.OpenEvents(v.Descriptor.Range, func(store.OpenEvent) bool {
				n++
				left--
				return left > 0
			})
		}
	}
	return n
}

func summarize(replicas []*replica.Visible, nowMS int64) (s summary) {
	s.held = len(replicas)
	for _, v := range replicas {
		if v.Place.Epoch != 0 { // the replica uses chain replication
			s.dirty += v.Clean.Dirty()
			role := v.Place.Role
			if !v.Place.Active {
				role = base.RoleOut
			}
			s.roles[role]++
		}
		if v.Asleep {
			s.asleep++
		}
		if v.Oracle != nil {
			s.oracle = v.Oracle
		}
		if v.Commit > v.Applied.Index {
			s.applyLag = max(s.applyLag, v.Commit-v.Applied.Index)
		}
		if !v.IsLeader {
			continue
		}
		s.led++
		if v.Serving {
			s.serving++
		}
		if v.Last > v.Commit {
			s.uncommitted = max(s.uncommitted, v.Last-v.Commit)
		}
		if v.OldCounted {
			s.old += v.Old
		}
		s.lockWaiters += v.LockWaiters
		s.keyLeases += v.KeyLeases
		if s.locks += v.Locks; v.Locks > 0 {
			s.lockedMS = max(s.lockedMS, nowMS-(v.ClosedTimestamp+1).Millis())
		}
		s.sessions += v.Sessions
		s.dispatch.Add(&v.Dispatch)
		if v.NextDueMS != 0 {
			s.overdueMS = max(s.overdueMS, nowMS-v.NextDueMS)
		}
	}
	return s
}

func collectOracle(ch sink, o *oracle.Status) {
	if o == nil {
		return
	}
	outside := 0
	for _, c := range o.Clocks {
		if c.Known {
			ch.put(oracleOffset, c.Ahead.Seconds(), strconv.FormatUint(uint64(c.Node), 10))
		}
		if c.Outside {
			outside++
		}
	}
	n := &o.Counted
	ch.put(oracleOutside, float64(outside))
	ch.put(oracleAhead, o.Ahead.Seconds())
	ch.put(oracleIssued, float64(n.Issued))
	ch.put(oracleRounds, float64(n.Rounds), "majority")
	ch.put(oracleRounds, float64(n.RoundsFailed), "failed")
	ch.put(oracleSteps, float64(n.Steps))
	ch.put(oracleStepped, n.SteppedBy.Seconds())
	ch.put(oracleContinued, float64(n.Continued))
	ch.put(oracleTransfers, float64(n.Transfers))
	ch.put(oracleBoundRetries, float64(n.BoundRetries))
	ch.put(oracleBoundStalls, float64(n.BoundStalls))
}
