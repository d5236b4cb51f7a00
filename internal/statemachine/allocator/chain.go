package allocator

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Chain is the input for decisions about one replication chain. It combines the chain's
// configuration record from the catalogue with the reported state of the replicas. Next chooses the
// next record, and Allows checks whether a proposed record is safe.
//
// The write path consists of the replicas with the role `serving` or `joining`, from head to tail.
// A replica that is evicted from the write path gets the role `out`. To return, it advances to
// `syncing`, then `joining`, then `serving`.
type Chain struct {
	Epoch, Term uint64
	Members     []Member // in chain order, head first
	// Orphans are the replicas that a forced recovery left out of the chain. An orphan is kept
	// until a user either discards it or uses its data to recover the chain.
	Orphans     []Member
	NextReplica base.ReplicaID // the lowest replica ID that has never been used
	Wanted      int            // the target number of replicas
	// Spare picks a node for a new replica. It returns false if no node is available.
	Spare             func() (base.NodeID, base.InstanceID, bool)
	Head              base.NodeID    // the node that should become the head; 0 to keep the current head
	Tail              base.NodeID    // the node that should become the tail when the head changes; 0 for any
	RecentlyReordered bool           // the order changed recently, so optional reordering is suspended
	Move              catalogue.Move // the replica move that a user has requested; zero if none
}

// Member describes one replica of a chain: the state that it has reported, and how healthy the
// allocator considers it.
type Member struct {
	base.ReplicaDescriptor
	Report    Replica    // the most recent report; zero if the current placement leader has received none
	LastHeard clock.Mono // time of its node's last heartbeat; 0 if the current placement leader has had none
	Alive     bool       // its node is sending heartbeats
	Lapsed    bool       // the lease of its node is known to have expired
	Lost      string     // why the replica is considered permanently lost; empty if it is not
	Fails     string     // why the replica must leave the write path immediately; empty if it can stay
	// Stops is true if the field Fails is set because the node is shutting down. In that case, the
	// replica keeps working until the node exits.
	Stops   bool
	LowDisk bool // its node is low on disk space, so it should not be the head
	Disk    DiskHealth
	Leaves  string // why the replica should move to another node; empty if it should stay
	// Fenced is true if the replica has confirmed that it no longer takes part in the chain's
	// current configuration or in any earlier one.
	Fenced bool
	// RejoinDelayed is set if the replica must wait before it rejoins the write path, because it
	// was evicted several times recently. The chain ignores the delay if it would otherwise store
	// only one copy of new writes.
	RejoinDelayed bool
}

// Decision is the next step for a chain. The step writes a new configuration record, deactivates
// (fences) a replica, or waits for a node. The zero value means that there is nothing to do.
type Decision struct {
	Record *replication.Configuration // the record to write; nil if none should be written yet
	// Protocol is the replication protocol of the new record if the range is switching protocols,
	// and 0 otherwise.
	Protocol base.Protocol
	// Lapsed lists replicas that Record removes from the write path without their confirmation that
	// they are inactive. The removal is safe only because their nodes' read leases have expired.
	// The caller must not renew those leases until it knows whether Record was written.
	Lapsed []base.ReplicaDescriptor
	Fence  base.ReplicaDescriptor // the replica to deactivate in the chain's current configuration; zero if none
	Waits  base.NodeID            // the node that the chain is waiting for; 0 if none
	Reason string
	Cause  observe.Cause // the category of Reason
}

const (
	// stallTimeout is how long a replica can block its neighbour in the chain. After that time, the
	// blocking replica is evicted.
	stallTimeout = time.Second
	// diskStallTimeout is how long a replica's log write may be stalled before the replica is
	// evicted.
	diskStallTimeout = 3 * time.Second
	// maxJoinLag is how many entries a replica can be behind and still join the write path. Once it
	// has joined, writes block until it has caught up, so the lag must be small.
	maxJoinLag = 1024
)

// change is one kind of membership change for a chain. Its `propose` function returns the chain's
// next member list, and a reason to show to administrators. The list is nil if the chain does not
// need this change.
type change struct {
	cause   observe.Cause
	propose func(*Chain) ([]base.ReplicaDescriptor, string)
}

// changes is a list of membership changes in priority order.
type changes []change

var (
	// repairs lists the membership changes that keep a chain writable. None of them creates a new
	// replica.
	repairs = changes{
		{observe.Unresponsive, (*Chain).withoutUnresponsive}, {observe.Leaving, (*Chain).handedOver},
		{observe.Failing, (*Chain).withoutFailing},
		{observe.Restarted, (*Chain).resumed},
	}
	// improvements lists the membership changes that bring a chain closer to its replication
	// policy.
	improvements = changes{
		{observe.Repaired, (*Chain).promoted}, {observe.Replaced, (*Chain).replaced},
		{observe.Unfed, (*Chain).withNewTail},
		{observe.Command, (*Chain).moved}, {observe.Balance, (*Chain).withPreferredEnds},
		{observe.Unresponsive, (*Chain).withoutLostOrphans},
	}
)

// Next returns the next step for the chain. The step depends only on the chain's configuration
// record and the replicas' reports. After a failover of the placement service, the new leader
// therefore resumes where the previous one stopped.
func (c *Chain) Next() Decision {
	if d := repairs.first(c); d.Reason != "" {
		return d
	}
	return improvements.first(c)
}

// first finds the first change in the list that the chain needs, and returns it as a Decision. If
// no serving replica is reachable, no change is safe. In that case, the Decision is to wait for a
// serving replica to return.
func (list changes) first(c *Chain) Decision {
	if m := c.awaitedReplica(); m != nil {
		return Decision{
			Waits: m.Node,
			Reason: fmt.Sprintf("node %d has all of the chain's data but is unreachable; the other replicas may lack "+
				"acknowledged writes",
				m.Node),
		}
	}
	for _, x := range list {
		if to, cause := x.propose(c); to != nil {
			d := c.decide(to, cause)
			d.Cause = x.cause
			return d
		}
	}
	return Decision{}
}

// decide builds the chain's next configuration record from the member list `to`. As the head, it
// picks the first member that is serving now and stays serving in the new record.
func (c *Chain) decide(to []base.ReplicaDescriptor, cause string) Decision {
	head := to[slices.IndexFunc(to, func(r base.ReplicaDescriptor) bool {
		m := c.member(r.Replica)
		return r.Role == base.RoleServing && m != nil && m.Role == base.RoleServing
	})]
	rank := func(r base.ReplicaDescriptor) int {
		switch {
		case r.Replica == head.Replica:
			return 0
		case r.Role.Writes():
			return 1
		}
		return 2
	}
	slices.SortStableFunc(to, func(a, b base.ReplicaDescriptor) int { return rank(a) - rank(b) })
	next := c.nextRecord(to, c.Orphans)
	was := c.head()
	// A head that has been fenced or has restarted is inactive, and must start a new term.
	if head.Replica == was.Replica && was.Report.Active && was.Report.ConfigEpoch >= c.Term {
		next.Term = c.Term
	}
	return c.afterRelease(next, cause)
}

// nextRecord returns the chain's next configuration record, with the given members, the next epoch
// and a new term. The record also lists the orphans that still have their data. An orphan is a
// replica that a forced recovery left out of the chain.
func (c *Chain) nextRecord(to []base.ReplicaDescriptor, orphans []Member) *replication.Configuration {
	for _, m := range orphans {
		if m.Lost == "" {
			m.Role = base.RoleOrphan
			to = append(to, m.ReplicaDescriptor)
		}
	}
	return &replication.Configuration{Epoch: c.Epoch + 1, Term: c.Epoch + 1, Members: to}
}

// afterRelease decides whether the configuration record `next` can be written now. If so, it
// returns a Decision to write the record.
//
// Writing is unsafe if the record removes a replica from the write path while that replica can
// still serve reads. The Decision is then to deactivate (fence) the replica, or to wait for its
// lease to expire.
func (c *Chain) afterRelease(next *replication.Configuration, cause string) Decision {
	d := Decision{Record: next, Reason: cause}
	if m := c.blockingReader(next); m != nil && m.Alive && m.Lost == "" {
		return Decision{Fence: m.ReplicaDescriptor, Waits: m.Node, Reason: cause}
	} else if m != nil {
		return Decision{
			Waits: m.Node, Reason: cause + ", and may still serve reads until its lease expires in a few seconds",
		}
	}
	for _, m := range c.leaving(next) {
		if !m.fenced(c.Epoch) {
			d.Lapsed = append(d.Lapsed, m.ReplicaDescriptor)
		}
	}
	return d
}

// awaitedReplica returns the replica that the chain must wait for, or nil if there is no need to
// wait. The chain must wait if all its serving replicas have stopped reporting. It then waits for
// the one that reported most recently.
func (c *Chain) awaitedReplica() (last *Member) {
	for i := range c.Members {
		m := &c.Members[i]
		if m.Role != base.RoleServing {
			continue
		}
		if m.reporting() {
			return nil
		}
		if last == nil || m.LastHeard > last.LastHeard {
			last = m
		}
	}
	return last
}

// withoutUnresponsive evicts replicas from the write path if they are permanently lost, or if their
// nodes have stopped reporting.
func (c *Chain) withoutUnresponsive() ([]base.ReplicaDescriptor, string) {
	return c.without(func(m *Member) string {
		switch {
		case m.Lost != "":
			return m.Lost
		case !m.Alive:
			return fmt.Sprintf("node %d is unreachable", m.Node)
		}
		return ""
	})
}

// without evicts replicas from the write path. It passes each replica to the callback `reason`, and
// evicts the replica if the result is not empty.
func (c *Chain) without(reason func(*Member) string) (to []base.ReplicaDescriptor, cause string) {
	to = c.replicas()
	for i := range c.Members {
		if r := reason(&c.Members[i]); r != "" && to[i].Role.Writes() {
			to[i].Role = base.RoleOut
			cause = r
		}
	}
	if cause == "" {
		return nil, ""
	}
	return to, cause
}

// handedOver makes another replica the head if the current head is about to leave the chain or is
// low on disk space. The old head stays in the write path for now, because it still has to learn
// the outcomes of the writes that it accepted.
func (c *Chain) handedOver() ([]base.ReplicaDescriptor, string) {
	head := c.head()
	departs := head.Stops || head.Leaves != ""
	onlyLacksSpace := head.LowDisk && head.Fails == ""
	shouldYield := departs || onlyLacksSpace
	if !shouldYield || !head.effective(c.Epoch) {
		return nil, ""
	}
	i := slices.IndexFunc(c.Members, func(m Member) bool {
		upToDate := m.Role == base.RoleServing && m.effective(c.Epoch)
		return upToDate && m.fitForPromotion() && !m.LowDisk
	})
	if i < 0 {
		return nil, ""
	}
	to := c.replicas()
	return slices.Insert(slices.Delete(to, i, i+1), 0, c.Members[i].ReplicaDescriptor), cmp.Or(head.Leaves, head.Fails,
		noSpace(head.Node))
}

// withoutFailing evicts one replica that blocks the chain or should stop serving. It never evicts
// the chain's only healthy serving replica. If that replica blocks a neighbour, withoutFailing
// evicts the neighbour instead.
func (c *Chain) withoutFailing() ([]base.ReplicaDescriptor, string) {
	for i := len(c.Members) - 1; i >= 0; i-- {
		m := &c.Members[i]
		cause, neighbour := c.failure(m)
		if cause == "" || !m.Role.Writes() {
			continue
		}
		if neighbour != nil && !c.canSpare(m) {
			m = neighbour
		}
		if c.canSpare(m) {
			return c.without(func(o *Member) string {
				if o.Replica == m.Replica {
					return cause
				}
				return ""
			})
		}
	}
	return nil, ""
}

// canSpare reports whether the chain has a healthy serving replica other than m.
func (c *Chain) canSpare(m *Member) bool {
	return slices.ContainsFunc(c.Members, func(o Member) bool {
		return o.healthy() && !o.diskStalled() && o.Replica != m.Replica
	})
}

// failure returns the reason why m must leave the write path immediately, or "" if m can stay. If
// the reason is that a neighbour cannot reach m, failure also returns that neighbour.
//
// A neighbour may report that it is waiting for m. This report counts only if m's node has kept
// sending heartbeats since the wait began. Otherwise m's node is dead or restarting, and other
// membership changes handle that.
func (c *Chain) failure(m *Member) (cause string, neighbour *Member) {
	switch {
	case m.Fails != "":
		return m.Fails, nil
	case m.diskStalled() && c.hasFasterDisk(m):
		return fmt.Sprintf("the disk of node %d is stalled", m.Node), nil
	case !m.activeIn(c.Epoch):
		return "", nil
	}
	for i := range c.Members {
		o := &c.Members[i]
		participates := o.Role.Writes() && o.reporting() && o.activeIn(c.Epoch)
		if !participates || o.Report.WaitsFor != m.Replica {
			continue
		}
		if m.Report.WaitsFor != 0 && m.Report.WaitsFor != o.Replica && m.Report.WaitsFor != m.Replica {
			continue // m is itself waiting for some other replica, so m is not the cause of the stall.
		}
		waited := o.waited()
		// This is how long m's node kept sending heartbeats after the wait had begun.
		reportedFor := m.LastHeard.Sub(o.LastHeard) + waited
		if o.Replica != m.Replica && waited >= stallTimeout && reportedFor >= stallTimeout {
			return fmt.Sprintf("node %d cannot reach node %d", o.Node, m.Node), o
		}
	}
	return "", nil
}

// resumed handles the restart of a chain member. A restarted replica stays inactive until it
// receives a new configuration record, so resumed requests one with the same members. It waits
// until every replica in the write path is reporting, so that the replicas of a new chain become
// active together.
func (c *Chain) resumed() ([]base.ReplicaDescriptor, string) {
	if slices.ContainsFunc(c.Members, func(m Member) bool { return m.Role.Writes() && !m.reporting() }) {
		return nil, ""
	}
	for i := range c.Members {
		if m := &c.Members[i]; m.Role != base.RoleOut && m.fenced(c.Epoch) {
			return c.replicas(), fmt.Sprintf("node %d has started", m.Node)
		}
	}
	return nil, ""
}

// promoted gives each replica its next role, provided that the replica has caught up far enough. A
// replica goes from `out` to `syncing`, then to `joining`, and finally to `serving`.
func (c *Chain) promoted() (to []base.ReplicaDescriptor, cause string) {
	to = c.replicas()
	commit := c.commit()
	for i := range c.Members {
		m := &c.Members[i]
		if !m.reporting() || !m.fitForPromotion() {
			continue
		}
		switch {
		case m.Role == base.RoleOut:
			to[i].Role = base.RoleSyncing
			cause = fmt.Sprintf("node %d is back", m.Node)
		case m.Role == base.RoleSyncing && c.mayJoin(m, commit):
			to[i].Role = base.RoleJoining
			cause = fmt.Sprintf("node %d has almost caught up", m.Node)
		case m.Role == base.RoleJoining && m.effective(c.Epoch):
			to[i].Role = base.RoleServing
			cause = fmt.Sprintf("node %d has caught up", m.Node)
		}
	}
	if cause == "" {
		return nil, ""
	}
	return to, cause
}

// mayJoin reports whether a syncing replica may join the write path. The argument `commit` is the
// chain's commit index.
func (c *Chain) mayJoin(m *Member, commit uint64) bool {
	if !m.activeIn(c.Epoch) || c.inBackoff(m) {
		return false
	}
	blocked := m.Report.WaitsFor != 0
	hasData := m.Report.Commit > 0
	return !blocked && hasData && m.Report.Commit+maxJoinLag >= commit
}

// inBackoff reports whether a frequently evicted replica must wait before it rejoins. The delay
// keeps a flapping replica from slowing the chain down. There is no delay if new writes would
// otherwise be stored on only one disk.
func (c *Chain) inBackoff(m *Member) bool {
	copies := 0
	for i := range c.Members {
		if o := &c.Members[i]; o.Role.Writes() && o.reporting() {
			copies++
		}
	}
	return m.RejoinDelayed && copies > 1
}

// replaced removes a replica that is lost or no longer needed. If there is none and the chain has
// too few replicas, it instead adds a replica on a spare node. The new replica starts with the role
// `syncing`.
func (c *Chain) replaced() ([]base.ReplicaDescriptor, string) {
	stay := c.staying()
	serve := 0
	for i := range c.Members {
		if m := &c.Members[i]; m.Lost+m.Leaves == "" && m.canServe() {
			serve++
		}
	}
	for i := range c.Members {
		m := &c.Members[i]
		// A serving replica that should move stays until enough others serve.
		dispensable := m.Role != base.RoleServing || serve >= c.Wanted
		mayLeave := m.Leaves != "" && dispensable
		if m.Lost != "" || mayLeave {
			return slices.Delete(c.replicas(), i, i+1), m.Lost + m.Leaves
		}
	}
	if stay >= c.Wanted {
		return nil, ""
	}
	node, instance, ok := c.Spare()
	if !ok {
		return nil, ""
	}
	return append(c.replicas(), base.ReplicaDescriptor{
			Node: node, Instance: instance, Replica: c.NextReplica, Role: base.RoleSyncing,
		}),
		fmt.Sprintf("it has %d of %d replicas", stay, c.Wanted)
}

// withNewTail makes another replica the tail if the current tail cannot reach a syncing replica. A
// syncing replica receives its data from the tail, so it could not catch up otherwise.
func (c *Chain) withNewTail() ([]base.ReplicaDescriptor, string) {
	tail := c.Members[0]
	for _, m := range c.Members {
		if m.Role.Writes() {
			tail = m
		}
	}
	if c.RecentlyReordered || tail.Role != base.RoleServing {
		return nil, ""
	}
	for _, m := range c.Members {
		syncing := m.Role == base.RoleSyncing && m.reporting()
		starved := syncing && m.Report.WaitsFor == tail.Replica && m.waited() >= stallTimeout
		if !starved {
			continue
		}
		for i := len(c.Members) - 1; i >= 0; i-- {
			if o := &c.Members[i]; o.canServe() && o.Replica != tail.Replica {
				return append(slices.Delete(c.replicas(), i, i+1),
					o.ReplicaDescriptor), fmt.Sprintf("node %d cannot reach node %d", tail.Node, m.Node)
			}
		}
	}
	return nil, ""
}

// withPreferredEnds reorders the chain so that c.Head becomes the head and c.Tail the tail. It does
// so only while every member is serving and reporting.
func (c *Chain) withPreferredEnds() ([]base.ReplicaDescriptor, string) {
	i := slices.IndexFunc(c.Members, func(m Member) bool { return m.Node == c.Head })
	if i <= 0 || c.RecentlyReordered {
		return nil, ""
	}
	if slices.ContainsFunc(c.Members, func(m Member) bool { return !m.canServe() }) {
		return nil, ""
	}
	to := slices.Insert(slices.Delete(c.replicas(), i, i+1), 0, c.Members[i].ReplicaDescriptor)
	if i := slices.IndexFunc(to, func(r base.ReplicaDescriptor) bool { return r.Node == c.Tail }); i > 0 {
		tail := to[i]
		to = append(slices.Delete(to, i, i+1), tail)
	}
	return to, fmt.Sprintf("node %d should be the head", c.Head)
}

// withoutLostOrphans requests a new configuration record if an orphan has lost its data. An orphan
// is a replica that a forced recovery left out of the chain. The method nextRecord then omits that
// replica from the new record.
func (c *Chain) withoutLostOrphans() ([]base.ReplicaDescriptor, string) {
	for _, m := range c.Orphans {
		if m.Lost != "" {
			return c.replicas(), m.Lost
		}
	}
	return nil, ""
}

// commit returns the highest commit index that any replica in the write path has reported. Unlike
// in Raft, it is the chain's tail that learns first that an entry is committed.
func (c *Chain) commit() (commit uint64) {
	for i := range c.Members {
		if m := &c.Members[i]; m.Role.Writes() {
			commit = max(commit, m.Report.Commit)
		}
	}
	return commit
}

// replicas returns a copy of the members in the chain's current record. It omits the replicas in
// c.Orphans.
func (c *Chain) replicas() []base.ReplicaDescriptor {
	list := make([]base.ReplicaDescriptor, len(c.Members), len(c.Members)+1)
	for i := range c.Members {
		list[i] = c.Members[i].ReplicaDescriptor
	}
	return list
}

// head returns the first replica of the write path.
func (c *Chain) head() *Member {
	return &c.Members[slices.IndexFunc(c.Members, func(m Member) bool { return m.Role.Writes() })]
}

// member returns the member with the given ID, or nil if there is none.
func (c *Chain) member(id base.ReplicaID) *Member {
	for i := range c.Members {
		if c.Members[i].Replica == id {
			return &c.Members[i]
		}
	}
	return nil
}

// reporting reports whether the replica appears in the heartbeats of a live node, and is not
// considered permanently lost.
func (m *Member) reporting() bool { return m.Alive && m.Lost == "" && m.Report.Replica == m.Replica }

// canServe reports whether the replica has the role `serving` and is reporting. Such a replica is
// reachable, and has all of the chain's data.
func (m *Member) canServe() bool { return m.Role == base.RoleServing && m.reporting() }

// healthy reports whether the replica can serve, and is not marked for eviction.
func (m *Member) healthy() bool { return m.canServe() && m.Fails == "" }

// fitForPromotion reports whether the replica may get a higher role, or become the head. It must
// not be about to leave the write path, and its disk must not be stalled.
func (m *Member) fitForPromotion() bool { return m.Fails == "" && m.Leaves == "" && !m.diskStalled() }

// activeIn reports whether the replica takes part in the chain configuration with the given epoch.
func (m *Member) activeIn(epoch uint64) bool { return m.Report.Active && m.Report.ConfigEpoch == epoch }

// waited returns how long the replica had been blocked on the replica Report.WaitsFor when it sent
// its report.
func (m *Member) waited() time.Duration { return time.Duration(m.Report.WaitedMS) * time.Millisecond }

// diskStalled reports whether the replica has reported that its own disk has been stalled for at
// least diskStallTimeout.
func (m *Member) diskStalled() bool {
	return m.Report.WaitsFor == m.Replica && m.waited() >= diskStallTimeout
}

// fenced reports whether the replica has confirmed that it takes no part in the chain configuration
// with the given epoch, or in any earlier configuration.
func (m *Member) fenced(epoch uint64) bool {
	if m.Fenced {
		return true
	}
	inactive := m.Report.Replica == m.Replica && !m.Report.Active
	// In an earlier epoch, a delayed record could still activate the replica.
	return inactive && m.Report.ConfigEpoch >= epoch
}

// effective reports whether the chain configuration with the given epoch has taken effect on this
// replica. The replica must be active in that configuration, and must have applied the log entry
// that introduced it.
func (m *Member) effective(epoch uint64) bool {
	return m.reporting() && m.activeIn(epoch) && m.Report.Effective
}
