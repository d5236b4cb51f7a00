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
	// Orphans are the replicas that a forced recovery left out of the chain. Each is kept until a
	// user discards it or recovers the chain from its data.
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

// Member is a replica of a chain, together with its reported state and the allocator's assessment
// of its health.
type Member struct {
	base.ReplicaDescriptor
	Report    Replica    // the latest reported state; zero if none has reached this placement leader
	LastHeard clock.Mono // its node's latest heartbeat; 0 if none has reached this placement leader
	Alive     bool       // its node is sending heartbeats
	Lapsed    bool       // its node's lease has certainly expired
	Lost      string     // if not empty, why the replica is considered permanently lost
	Fails     string     // if not empty, why it must leave the write path immediately
	// Stops is true if the reason in the field Fails is that the node is shutting down. The replica
	// keeps working until the node exits.
	Stops   bool
	LowDisk bool   // its node is low on disk space, so it should not be the head
	Leaves  string // if not empty, why it should be replaced by a replica on another node
	// Fenced is true if the replica has confirmed that it no longer takes part in the chain's
	// current configuration or in any earlier one.
	Fenced bool
	// RejoinDelayed is set if the replica was evicted several times recently, and must wait before
	// it rejoins the write path. The delay is skipped if the chain would store only one copy of new
	// writes without this replica.
	RejoinDelayed bool
}

// Decision is the next step for a chain: write a new configuration record, fence (deactivate) a
// replica, or wait for a node. The zero value means that there is nothing to do.
type Decision struct {
	Record *replication.Configuration // the record to write; nil if none should be written yet
	// Protocol is the replication protocol of the new record if the range is switching protocols,
	// and 0 otherwise.
	Protocol base.Protocol
	// Lapsed lists the replicas that the new Record removes from the write path, although they have
	// not confirmed that they are inactive. Removing them is safe only because the read leases of
	// their nodes have expired. Those nodes must therefore get no new lease until it is known
	// whether Record was written.
	Lapsed []base.ReplicaDescriptor
	Fence  base.ReplicaDescriptor // the replica to fence (deactivate) in the chain's current epoch; zero if none
	Waits  base.NodeID            // the node that the chain is waiting for; 0 if none
	Reason string
	Cause  observe.Cause // the category of Reason
}

const (
	// stallTimeout is how long a replica may block its neighbour before it is evicted.
	stallTimeout = time.Second
	// diskStallTimeout is how long a replica's log write may be stalled before the replica is
	// evicted.
	diskStallTimeout = 3 * time.Second
	// maxJoinLag is the maximum number of entries by which a replica may lag when it joins the
	// write path. The limit matters because writes block until the replica has caught up.
	maxJoinLag = 1024
)

// change is one kind of membership change of a chain. The function in its field propose returns the
// members of the next configuration record, and a reason to show to administrators. The member list
// is nil if the chain does not need this change.
type change struct {
	cause   observe.Cause
	propose func(*Chain) ([]base.ReplicaDescriptor, string)
}

// changes is a list of membership changes in priority order.
type changes []change

var (
	// repairs are the changes that keep a chain writable. They use only the replicas that the chain
	// already has.
	repairs = changes{
		{observe.Unresponsive, (*Chain).withoutUnresponsive}, {observe.Leaving, (*Chain).handedOver},
		{observe.Failing, (*Chain).withoutFailing},
		{observe.Restarted, (*Chain).resumed},
	}
	// improvements are the changes that bring a chain closer to its replication policy.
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

// first goes through the list in order, and returns the decision for the first change that the
// chain needs. If no serving replica is reachable, no change is safe. The decision is then to wait
// until a serving replica returns.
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

// decide builds the chain's next configuration record from the given member list. The new head is
// the first member that has the role `serving` in both the old and the new record.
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
	if head.Replica == was.Replica && was.Report.Active && was.Report.ConfigEpoch >= c.Term {
		next.Term = c.Term
	}
	return c.afterRelease(next, cause)
}

// nextRecord returns the chain's next configuration record, with the given members, the next epoch
// and a new term. The record also lists the orphans (replicas that a forced recovery left out) that
// still have their data.
func (c *Chain) nextRecord(to []base.ReplicaDescriptor, orphans []Member) *replication.Configuration {
	for _, m := range orphans {
		if m.Lost == "" {
			m.Role = base.RoleOrphan
			to = append(to, m.ReplicaDescriptor)
		}
	}
	return &replication.Configuration{Epoch: c.Epoch + 1, Term: c.Epoch + 1, Members: to}
}

// afterRelease returns the decision to write the given configuration record, if that is safe now.
// The record may remove a replica from the write path. Writing it is unsafe while that replica can
// still serve reads. In that case, the decision is to fence (deactivate) the replica, or to wait
// for its lease to expire.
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

// awaitedReplica returns the replica that the chain must wait for, or nil if it need not wait. The
// chain must wait if none of its serving replicas appears in current heartbeats. The result is then
// the serving replica that reported most recently.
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

// withoutUnresponsive evicts the replicas in the write path that are lost or whose nodes have
// stopped reporting.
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

// without evicts every replica in the write path for which reason returns a non-empty string.
func (c *Chain) without(reason func(*Member) string) (to []base.ReplicaDescriptor, cause string) {
	to = c.replicas()
	for i := range c.Members {
		if r := reason(&c.Members[i]); r != "" && to[i].Role.Writes() {
			to[i].Role, cause = base.RoleOut, r
		}
	}
	if cause == "" {
		return nil, ""
	}
	return to, cause
}

// handedOver makes another replica the head if the current head is about to leave the chain or is
// low on disk space. The new configuration keeps the old head in the write path, so that the old
// head learns the outcomes of the writes that it accepted.
func (c *Chain) handedOver() ([]base.ReplicaDescriptor, string) {
	head := c.head()
	if !head.Stops && head.Leaves == "" && (!head.LowDisk || head.Fails != "") || !head.effective(c.Epoch) {
		return nil, ""
	}
	i := slices.IndexFunc(c.Members, func(m Member) bool {
		return m.Role == base.RoleServing && m.effective(c.Epoch) && m.Fails+m.Leaves == "" &&
			!m.LowDisk && !m.diskStalled()
	})
	if i < 0 {
		return nil, ""
	}
	to := c.replicas()
	return slices.Insert(slices.Delete(to, i, i+1), 0, c.Members[i].ReplicaDescriptor), cmp.Or(head.Leaves, head.Fails,
		noSpace(head.Node))
}

// withoutFailing evicts one replica that blocks the chain or should stop serving. There is one
// exception: the chain cannot spare its only healthy serving replica. If that replica blocks a
// neighbour, withoutFailing evicts the neighbour instead.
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
		return o.Role == base.RoleServing && o.reporting() && o.Fails == "" && !o.diskStalled() &&
			o.Replica != m.Replica
	})
}

// failure returns the reason why m must leave the write path immediately, or "" if m may stay. If
// the reason is that a neighbour cannot reach m, failure also returns that neighbour.
//
// A neighbour's report that it is waiting for m counts only if m's node kept sending heartbeats
// after the wait began. Otherwise m's node is dead or restarting, and other membership changes
// handle those cases.
func (c *Chain) failure(m *Member) (cause string, neighbour *Member) {
	switch {
	case m.Fails != "":
		return m.Fails, nil
	case m.diskStalled():
		return fmt.Sprintf("the disk of node %d is stalled", m.Node), nil
	case !m.Report.Active || m.Report.ConfigEpoch != c.Epoch:
		return "", nil
	}
	for i := range c.Members {
		o := &c.Members[i]
		switch waited := o.waited(); {
		case !o.Role.Writes() || !o.reporting() || !o.Report.Active || o.Report.ConfigEpoch != c.Epoch ||
			o.Report.WaitsFor != m.Replica:
		case m.Report.WaitsFor != 0 && m.Report.WaitsFor != o.Replica && m.Report.WaitsFor != m.Replica:
			// m is waiting for a third replica, so m is not the cause of the stall.
		case o.Replica != m.Replica && waited >= stallTimeout && m.LastHeard.Sub(o.LastHeard)+waited >= stallTimeout:
			return fmt.Sprintf("node %d cannot reach node %d", o.Node, m.Node), o
		}
	}
	return "", nil
}

// resumed requests a new configuration record with the same members if a member has restarted. A
// restarted replica stays inactive until it receives a new record. The request is made only when
// every replica in the write path is reporting, so that the replicas of a new chain become active
// together.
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

// promoted advances each replica to its next role if the replica has caught up far enough. The
// order of the roles is `out`, `syncing`, `joining`, `serving`.
func (c *Chain) promoted() (to []base.ReplicaDescriptor, cause string) {
	to = c.replicas()
	commit := c.commit()
	for i := range c.Members {
		m, r := &c.Members[i], &to[i]
		if !m.reporting() || m.Fails+m.Leaves != "" || m.diskStalled() {
			continue
		}
		active := m.Report.Active && m.Report.ConfigEpoch == c.Epoch
		switch {
		case m.Role == base.RoleOut:
			r.Role, cause = base.RoleSyncing, fmt.Sprintf("node %d is back", m.Node)
		case m.Role == base.RoleSyncing && active && !c.inBackoff(m) && m.Report.WaitsFor == 0 && m.Report.Commit > 0 &&
			m.Report.Commit+maxJoinLag >= commit:
			r.Role, cause = base.RoleJoining, fmt.Sprintf("node %d has almost caught up", m.Node)
		case m.Role == base.RoleJoining && m.effective(c.Epoch):
			r.Role, cause = base.RoleServing, fmt.Sprintf("node %d has caught up", m.Node)
		}
	}
	if cause == "" {
		return nil, ""
	}
	return to, cause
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

// replaced removes a replica that is lost or no longer needed. If no replica has to be removed and
// the chain has too few replicas, it adds a syncing replica on a spare node.
func (c *Chain) replaced() ([]base.ReplicaDescriptor, string) {
	stay, serve := c.staying(), 0
	for i := range c.Members {
		if m := &c.Members[i]; m.Lost+m.Leaves == "" && m.Role == base.RoleServing && m.reporting() {
			serve++
		}
	}
	for i := range c.Members {
		m := &c.Members[i]
		if m.Lost != "" || m.Leaves != "" && (m.Role != base.RoleServing || serve >= c.Wanted) {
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
	for _, m := range c.Members {
		if c.RecentlyReordered || tail.Role != base.RoleServing || m.Role != base.RoleSyncing || !m.reporting() ||
			m.Report.WaitsFor != tail.Replica || m.waited() < stallTimeout {
			continue
		}
		for i := len(c.Members) - 1; i >= 0; i-- {
			if o := &c.Members[i]; o.Role == base.RoleServing && o.reporting() && o.Replica != tail.Replica {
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
	if i <= 0 || c.RecentlyReordered || slices.ContainsFunc(c.Members, func(m Member) bool {
		return m.Role != base.RoleServing || !m.reporting()
	}) {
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

// commit returns the highest commit index reported by a replica in the write path. In a chain, the
// tail is the first replica to learn that an entry is committed.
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

// waited returns how long the replica had been waiting for Report.WaitsFor at the time of its
// report.
func (m *Member) waited() time.Duration { return time.Duration(m.Report.WaitedMS) * time.Millisecond }

// diskStalled reports whether the replica has reported that its own disk has been stalled for at
// least diskStallTimeout.
func (m *Member) diskStalled() bool {
	return m.Report.WaitsFor == m.Replica && m.waited() >= diskStallTimeout
}

// fenced reports whether the replica has confirmed that it is inactive in the given epoch and in
// all earlier epochs.
func (m *Member) fenced(epoch uint64) bool {
	return m.Fenced || m.Report.Replica == m.Replica && !m.Report.Active && m.Report.ConfigEpoch >= epoch
}

// effective reports whether the replica is active in the chain configuration with the given epoch,
// and has applied the log entry that introduced that configuration.
func (m *Member) effective(epoch uint64) bool {
	return m.reporting() && m.Report.Active && m.Report.Effective && m.Report.ConfigEpoch == epoch
}
