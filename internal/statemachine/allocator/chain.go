package allocator

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Chain is a chain as its record has it, with what placement knows of its replicas. Next says what
// record should follow, and Allows what record may follow.
type Chain struct {
	Epoch, Term uint64
	Members     []Member       // in the chain's order
	Orphans     []Member       // whose data was given up; they stay in the record until a user names them
	Unused      base.ReplicaID // no replica ever had this id or a higher one
	Wanted      int            // replicas that the chain should have
	// Spare returns a node that can take a new replica; false if there is none.
	Spare func() (base.NodeID, base.InstanceID, bool)
	Head  base.NodeID    // where the head should be; 0: where it is
	Tail  base.NodeID    // where the tail should be when the head changes; 0: anywhere
	Still bool           // the order changed lately, so it stays for a while
	Move  catalogue.Move // what a user has ordered about a replica; zero if nothing
}

// Member is a replica of a chain, with what placement knows of it.
type Member struct {
	base.ReplicaDescriptor
	Is        Replica    // as its node reported it last; zero if it did not in this term
	LastHeard clock.Mono // when its node reported last; 0: not in this term
	Alive     bool       // its node reports
	Lapsed    bool       // its node surely holds no lease
	Lost      string     // why it never comes back, or is not waited for any more; else empty
	Fails     string     // why it should leave the write path at once; else empty
	Stops     bool       // it fails because its node ends soon; until then it does all that it should
	Scarce    bool       // its node has no space to spare on its disk, so it should not be the head
	Leaves    string     // why others should take its place; else empty
	Fenced    bool       // it has answered that it takes no part in the chain's epoch, nor in earlier ones
	// it was put out often lately, so it does not join for a while, unless it would be the second
	// copy
	Quiescent bool
}

// Decision is the next step of a chain. Without a record it says what the chain waits for, if
// anything.
type Decision struct {
	Record *replication.Configuration // to be written; nil: none now
	// Protocol is that of the record, if the range changes it; else 0.
	Protocol base.Protocol
	// Lapsed are replicas that leave the write path because their nodes hold no leases. They get
	// none until the outcome of the write is known.
	Lapsed []base.ReplicaDescriptor
	Fence  base.ReplicaDescriptor // to be fenced at the chain's epoch; its id is 0 if there is none
	Waits  base.NodeID            // for which node the chain waits; 0: none
	Reason string
	Cause  observe.Cause // the kind of reason that Why gives
}

const (
	// stallTimeout is how long a replica may keep its neighbour from going on.
	stallTimeout = time.Second
	// diskStallTimeout is how long a replica's disk may save nothing while entries wait.
	diskStallTimeout = 3 * time.Second
	// maxJoinLag is how many entries a replica may lack when it joins the write path. Writes wait
	// until it has them.
	maxJoinLag = 1024
)

// change is a kind of change of a chain's members. Each takes what the record should have, and why;
// nil if nothing is to change.
type change struct {
	cause   observe.Cause
	propose func(*Chain) ([]base.ReplicaDescriptor, string)
}

// changes are tried in their order.
type changes []change

var (
	// repairs keep the writes flowing through replicas that the chain has.
	repairs = changes{
		{observe.Unresponsive, (*Chain).withoutUnresponsive}, {observe.Leaving, (*Chain).handedOver},
		{observe.Failing, (*Chain).withoutFailing},
		{observe.Restarted, (*Chain).resumed},
	}
	// improvements bring the chain closer to what its policy wants.
	improvements = changes{
		{observe.Repaired, (*Chain).promoted}, {observe.Replaced, (*Chain).replaced}, {observe.Unfed, (*Chain).withNewTail},
		{observe.Command, (*Chain).moved}, {observe.Balance, (*Chain).withPreferredEnds}, {observe.Unresponsive, (*Chain).withoutLostOrphans},
	}
)

// Next returns the next step of a chain. It depends on the record and on reports alone, so a new
// placement goes on where an earlier one stopped.
func (c *Chain) Next() Decision {
	if d := repairs.first(c); d.Reason != "" {
		return d
	}
	return improvements.first(c)
}

// first returns the first of the changes that a chain needs, unless that waits for its last replica
// with all data.
func (list changes) first(c *Chain) Decision {
	if m := c.awaitedReplica(); m != nil {
		return Decision{
			Waits: m.Node,
			Reason: fmt.Sprintf("node %d has all its data and does not answer; others may lack acknowledged writes",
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

// decide has a record of these members written. The first of them that has all data becomes the
// head.
func (c *Chain) decide(to []base.ReplicaDescriptor, cause string) Decision {
	head := to[slices.IndexFunc(to, func(r base.ReplicaDescriptor) bool {
		m := c.member(r.Replica)
		return r.Role == base.RoleServing && m != nil && m.Role == base.RoleServing
	})]
	rank := func(r base.ReplicaDescriptor) int {
		switch {
		case r.Replica == head.Replica:
			return 0 // it has all data
		case r.Role.Writes():
			return 1
		}
		return 2
	}
	slices.SortStableFunc(to, func(a, b base.ReplicaDescriptor) int { return rank(a) - rank(b) })
	next := c.nextRecord(to, c.Orphans)
	was := c.head()
	if head.Replica == was.Replica && was.Is.Active && was.Is.ConfigEpoch >= c.Term || plant.On(plant.HeadKeepsTerm) {
		next.Term = c.Term
	}
	return c.afterRelease(next, cause)
}

// nextRecord returns the record that has these members next, in a new term.
func (c *Chain) nextRecord(to []base.ReplicaDescriptor, orphans []Member) *replication.Configuration {
	for _, m := range orphans {
		if m.Lost == "" {
			m.Role = base.RoleOrphan
			to = append(to, m.ReplicaDescriptor)
		}
	}
	return &replication.Configuration{Epoch: c.Epoch + 1, Term: c.Epoch + 1, Members: to}
}

// afterRelease has a record written once those that leave the write path answer no more reads.
func (c *Chain) afterRelease(next *replication.Configuration, cause string) Decision {
	d := Decision{Record: next, Reason: cause}
	if m := c.blockingReader(next); m != nil && m.Alive && m.Lost == "" {
		return Decision{Fence: m.ReplicaDescriptor, Waits: m.Node, Reason: cause}
	} else if m != nil {
		return Decision{Waits: m.Node, Reason: cause + ", and may still serve reads for some seconds"}
	}
	for _, m := range c.leaving(next) {
		if !m.fenced(c.Epoch) {
			d.Lapsed = append(d.Lapsed, m.ReplicaDescriptor)
		}
	}
	return d
}

// awaitedReplica returns the replica that the chain must wait for: one that serves, if none of these
// reports. Of several it is the one that reported last.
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

// withoutUnresponsive puts out the replicas in the write path whose nodes do not report.
func (c *Chain) withoutUnresponsive() ([]base.ReplicaDescriptor, string) {
	return c.without(func(m *Member) string {
		switch {
		case m.Lost != "":
			return m.Lost
		case !m.Alive:
			return fmt.Sprintf("node %d does not answer", m.Node)
		}
		return ""
	})
}

// without puts out all replicas in the write path for which there is a reason.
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

// handedOver makes another replica the head before the present one leaves. In the write path, that
// one still learns what becomes of the writes that it took.
func (c *Chain) handedOver() ([]base.ReplicaDescriptor, string) {
	head := c.head()
	if !head.Stops && head.Leaves == "" && (!head.Scarce || head.Fails != "") || !head.effective(c.Epoch) {
		return nil, ""
	}
	i := slices.IndexFunc(c.Members, func(m Member) bool {
		return m.Role == base.RoleServing && m.effective(c.Epoch) && m.Fails+m.Leaves == "" && !m.Scarce && !m.diskStalled()
	})
	if i < 0 {
		return nil, ""
	}
	to := c.replicas()
	return slices.Insert(slices.Delete(to, i, i+1), 0, c.Members[i].ReplicaDescriptor), cmp.Or(head.Leaves, head.Fails,
		noSpace(head.Node))
}

// withoutFailing puts out a replica that holds up the others, or that should serve no more. If the
// others cannot do without it, the neighbour that it does not reach goes instead.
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

// canSpare says whether another replica that has all data goes on without this one.
func (c *Chain) canSpare(m *Member) bool {
	return slices.ContainsFunc(c.Members, func(o Member) bool {
		return o.Role == base.RoleServing && o.reporting() && o.Fails == "" && !o.diskStalled() && o.Replica != m.Replica
	})
}

// failure says why a replica should leave the write path at once, and which neighbour says so, if
// any; empty if it should not. A neighbour's word counts only if the replica's own node has
// reported since: else that is dead or restarts.
func (c *Chain) failure(m *Member) (cause string, neighbour *Member) {
	switch {
	case m.Fails != "":
		return m.Fails, nil
	case m.diskStalled():
		return fmt.Sprintf("the disk of node %d saves nothing", m.Node), nil
	case !m.Is.Active || m.Is.ConfigEpoch != c.Epoch:
		return "", nil
	}
	for i := range c.Members {
		o := &c.Members[i]
		switch waited := o.waited(); {
		case !o.Role.Writes() || !o.reporting() || !o.Is.Active || o.Is.ConfigEpoch != c.Epoch ||
			o.Is.WaitsFor != m.Replica:
		case m.Is.WaitsFor != 0 && m.Is.WaitsFor != o.Replica && m.Is.WaitsFor != m.Replica: // it cannot help it
		case o.Replica != m.Replica && waited >= stallTimeout && m.LastHeard.Sub(o.LastHeard)+waited >= stallTimeout:
			return fmt.Sprintf("node %d does not reach node %d", o.Node, m.Node), o
		}
	}
	return "", nil
}

// resumed returns the same members if one of them has started: only a new record makes it active.
// The replicas of a new chain become active together.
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

// promoted gives replicas the next role, for which they have the data by now.
func (c *Chain) promoted() (to []base.ReplicaDescriptor, cause string) {
	to = c.replicas()
	commit := c.commit()
	for i := range c.Members {
		m, r := &c.Members[i], &to[i]
		if !m.reporting() || m.Fails+m.Leaves != "" || m.diskStalled() {
			continue
		}
		active := m.Is.Active && m.Is.ConfigEpoch == c.Epoch
		switch {
		case m.Role == base.RoleOut:
			r.Role, cause = base.RoleSyncing, fmt.Sprintf("node %d is back", m.Node)
		case m.Role == base.RoleSyncing && active && !c.inBackoff(m) && m.Is.WaitsFor == 0 && m.Is.Commit > 0 &&
			m.Is.Commit+maxJoinLag >= commit:
			r.Role, cause = base.RoleJoining, fmt.Sprintf("node %d has almost all data", m.Node)
		case m.Role == base.RoleJoining && m.effective(c.Epoch):
			r.Role, cause = base.RoleServing, fmt.Sprintf("node %d has all data", m.Node)
		}
	}
	if cause == "" {
		return nil, ""
	}
	return to, cause
}

// inBackoff says whether a replica that was put out often waits before it joins. That keeps the others
// fast, but never leaves all writes on one disk.
func (c *Chain) inBackoff(m *Member) bool {
	copies := 0
	for i := range c.Members {
		if o := &c.Members[i]; o.Role.Writes() && o.reporting() {
			copies++
		}
	}
	return m.Quiescent && (copies > 1 || plant.On(plant.RestsAsSecond))
}

// replaced takes out a replica that others do without, or adds one that is missing.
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
			Node: node, Instance: instance, Replica: c.Unused, Role: base.RoleSyncing,
		}),
		fmt.Sprintf("it has %d replicas of %d", stay, c.Wanted)
}

// withNewTail makes another replica the tail if the present one does not reach a replica that it should
// feed.
func (c *Chain) withNewTail() ([]base.ReplicaDescriptor, string) {
	tail := c.Members[0]
	for _, m := range c.Members {
		if m.Role.Writes() {
			tail = m
		}
	}
	for _, m := range c.Members {
		if c.Still || tail.Role != base.RoleServing || m.Role != base.RoleSyncing || !m.reporting() ||
			m.Is.WaitsFor != tail.Replica || m.waited() < stallTimeout {
			continue
		}
		for i := len(c.Members) - 1; i >= 0; i-- {
			if o := &c.Members[i]; o.Role == base.RoleServing && o.reporting() && o.Replica != tail.Replica {
				return append(slices.Delete(c.replicas(), i, i+1),
					o.ReplicaDescriptor), fmt.Sprintf("node %d does not reach node %d", tail.Node, m.Node)
			}
		}
	}
	return nil, ""
}

// withPreferredEnds makes another replica the head once all others are whole.
func (c *Chain) withPreferredEnds() ([]base.ReplicaDescriptor, string) {
	i := slices.IndexFunc(c.Members, func(m Member) bool { return m.Node == c.Head })
	if i <= 0 || c.Still || slices.ContainsFunc(c.Members, func(m Member) bool {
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

// withoutLostOrphans strikes off orphans that have lost their data.
func (c *Chain) withoutLostOrphans() ([]base.ReplicaDescriptor, string) {
	for _, m := range c.Orphans {
		if m.Lost != "" {
			return c.replicas(), m.Lost
		}
	}
	return nil, ""
}

// commit returns up to which index the log is committed, as far as placement knows. The tail is the
// first to know.
func (c *Chain) commit() (commit uint64) {
	for i := range c.Members {
		if m := &c.Members[i]; m.Role.Writes() {
			commit = max(commit, m.Is.Commit)
		}
	}
	return commit
}

// replicas returns the chain's replicas as its record has them.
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

// member returns a replica of the chain; nil if it is none.
func (c *Chain) member(id base.ReplicaID) *Member {
	for i := range c.Members {
		if c.Members[i].Replica == id {
			return &c.Members[i]
		}
	}
	return nil
}

// reporting says whether placement hears of a replica.
func (m *Member) reporting() bool { return m.Alive && m.Lost == "" && m.Is.Replica == m.Replica }

// waited returns for how long a replica had waited for Is.WaitsFor when it reported.
func (m *Member) waited() time.Duration { return time.Duration(m.Is.WaitedMS) * time.Millisecond }

// diskStalled says whether a replica's disk saves nothing, by its own word.
func (m *Member) diskStalled() bool {
	return m.Is.WaitsFor == m.Replica && m.waited() >= diskStallTimeout
}

// fenced says whether a replica takes no part in an epoch, nor in earlier ones, by its own word.
func (m *Member) fenced(epoch uint64) bool {
	return m.Fenced || m.Is.Replica == m.Replica && !m.Is.Active && m.Is.ConfigEpoch >= epoch
}

// effective says whether a replica has applied everything up to the configuration entry of an
// epoch.
func (m *Member) effective(epoch uint64) bool {
	return m.reporting() && m.Is.Active && m.Is.Effective && m.Is.ConfigEpoch == epoch
}
