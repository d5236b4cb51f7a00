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
	// blamedFor is how long a replica may keep its neighbour from going on.
	blamedFor = time.Second
	// savesNothingFor is how long a replica's disk may save nothing while entries wait.
	savesNothingFor = 3 * time.Second
	// joinsWithin is how many entries a replica may lack when it joins the write path. Writes wait
	// until it has them.
	joinsWithin = 1024
)

// change is a kind of change of a chain's members. Each takes what the record should have, and why;
// nil if nothing is to change.
type change struct {
	cause observe.Cause
	take  func(*Chain) ([]base.ReplicaDescriptor, string)
}

// changes are tried in their order.
type changes []change

var (
	// mends keep the writes flowing through replicas that the chain has.
	mends = changes{
		{observe.Unresponsive, (*Chain).withoutSilent}, {observe.Leaving, (*Chain).handedOver},
		{observe.Failing, (*Chain).withoutFailing},
		{observe.Restarted, (*Chain).resumed},
	}
	// improves bring the chain closer to what its policy wants.
	improves = changes{
		{observe.Repaired, (*Chain).promoted}, {observe.Replaced, (*Chain).replaced}, {observe.Unfed, (*Chain).refed},
		{observe.Command, (*Chain).moved}, {observe.Balance, (*Chain).ordered}, {observe.Unresponsive, (*Chain).bereft},
	}
)

// Next returns the next step of a chain. It depends on the record and on reports alone, so a new
// placement goes on where an earlier one stopped.
func (c *Chain) Next() Decision {
	if d := mends.first(c); d.Reason != "" {
		return d
	}
	return improves.first(c)
}

// first returns the first of the changes that a chain needs, unless that waits for its last replica
// with all data.
func (list changes) first(c *Chain) Decision {
	if m := c.survivor(); m != nil {
		return Decision{
			Waits: m.Node,
			Reason: fmt.Sprintf("node %d has all its data and does not answer; others may lack acknowledged writes",
				m.Node),
		}
	}
	for _, x := range list {
		if to, why := x.take(c); to != nil {
			d := c.decide(to, why)
			d.Cause = x.cause
			return d
		}
	}
	return Decision{}
}

// decide has a record of these members written. The first of them that has all data becomes the
// head.
func (c *Chain) decide(to []base.ReplicaDescriptor, why string) Decision {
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
	next := c.following(to, c.Orphans)
	was := c.head()
	if head.Replica == was.Replica && was.Is.Active && was.Is.ConfigEpoch >= c.Term || plant.On(plant.HeadKeepsTerm) {
		next.Term = c.Term
	}
	return c.released(next, why)
}

// following returns the record that has these members next, in a new term.
func (c *Chain) following(to []base.ReplicaDescriptor, orphans []Member) *replication.Configuration {
	for _, m := range orphans {
		if m.Lost == "" {
			m.Role = base.RoleOrphan
			to = append(to, m.ReplicaDescriptor)
		}
	}
	return &replication.Configuration{Epoch: c.Epoch + 1, Term: c.Epoch + 1, Members: to}
}

// released has a record written once those that leave the write path answer no more reads.
func (c *Chain) released(next *replication.Configuration, why string) Decision {
	d := Decision{Record: next, Reason: why}
	if m := c.bound(next); m != nil && m.Alive && m.Lost == "" {
		return Decision{Fence: m.ReplicaDescriptor, Waits: m.Node, Reason: why}
	} else if m != nil {
		return Decision{Waits: m.Node, Reason: why + ", and may still serve reads for some seconds"}
	}
	for _, m := range c.leaving(next) {
		if !m.fenced(c.Epoch) {
			d.Lapsed = append(d.Lapsed, m.ReplicaDescriptor)
		}
	}
	return d
}

// survivor returns the replica that the chain must wait for: one that serves, if none of these
// reports. Of several it is the one that reported last.
func (c *Chain) survivor() (last *Member) {
	for i := range c.Members {
		m := &c.Members[i]
		if m.Role != base.RoleServing {
			continue
		}
		if m.reports() {
			return nil
		}
		if last == nil || m.LastHeard > last.LastHeard {
			last = m
		}
	}
	return last
}

// withoutSilent puts out the replicas in the write path whose nodes do not report.
func (c *Chain) withoutSilent() ([]base.ReplicaDescriptor, string) {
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
func (c *Chain) without(reason func(*Member) string) (to []base.ReplicaDescriptor, why string) {
	to = c.replicas()
	for i := range c.Members {
		if r := reason(&c.Members[i]); r != "" && to[i].Role.Writes() {
			to[i].Role, why = base.RoleOut, r
		}
	}
	if why == "" {
		return nil, ""
	}
	return to, why
}

// handedOver makes another replica the head before the present one leaves. In the write path, that
// one still learns what becomes of the writes that it took.
func (c *Chain) handedOver() ([]base.ReplicaDescriptor, string) {
	head := c.head()
	if !head.Stops && head.Leaves == "" && (!head.Scarce || head.Fails != "") || !head.effective(c.Epoch) {
		return nil, ""
	}
	i := slices.IndexFunc(c.Members, func(m Member) bool {
		return m.Role == base.RoleServing && m.effective(c.Epoch) && m.Fails+m.Leaves == "" && !m.Scarce && !m.hangs()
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
		why, neighbour := c.fails(m)
		if why == "" || !m.Role.Writes() {
			continue
		}
		if neighbour != nil && !c.spares(m) {
			m = neighbour
		}
		if c.spares(m) {
			return c.without(func(o *Member) string {
				if o.Replica == m.Replica {
					return why
				}
				return ""
			})
		}
	}
	return nil, ""
}

// spares says whether another replica that has all data goes on without this one.
func (c *Chain) spares(m *Member) bool {
	return slices.ContainsFunc(c.Members, func(o Member) bool {
		return o.Role == base.RoleServing && o.reports() && o.Fails == "" && !o.hangs() && o.Replica != m.Replica
	})
}

// fails says why a replica should leave the write path at once, and which neighbour says so, if
// any; empty if it should not. A neighbour's word counts only if the replica's own node has
// reported since: else that is dead or restarts.
func (c *Chain) fails(m *Member) (why string, neighbour *Member) {
	switch {
	case m.Fails != "":
		return m.Fails, nil
	case m.hangs():
		return fmt.Sprintf("the disk of node %d saves nothing", m.Node), nil
	case !m.Is.Active || m.Is.ConfigEpoch != c.Epoch:
		return "", nil
	}
	for i := range c.Members {
		o := &c.Members[i]
		switch waited := o.waited(); {
		case !o.Role.Writes() || !o.reports() || !o.Is.Active || o.Is.ConfigEpoch != c.Epoch ||
			o.Is.WaitsFor != m.Replica:
		case m.Is.WaitsFor != 0 && m.Is.WaitsFor != o.Replica && m.Is.WaitsFor != m.Replica: // it cannot help it
		case o.Replica != m.Replica && waited >= blamedFor && m.LastHeard.Sub(o.LastHeard)+waited >= blamedFor:
			return fmt.Sprintf("node %d does not reach node %d", o.Node, m.Node), o
		}
	}
	return "", nil
}

// resumed returns the same members if one of them has started: only a new record makes it active.
// The replicas of a new chain become active together.
func (c *Chain) resumed() ([]base.ReplicaDescriptor, string) {
	if slices.ContainsFunc(c.Members, func(m Member) bool { return m.Role.Writes() && !m.reports() }) {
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
func (c *Chain) promoted() (to []base.ReplicaDescriptor, why string) {
	to = c.replicas()
	commit := c.commit()
	for i := range c.Members {
		m, r := &c.Members[i], &to[i]
		if !m.reports() || m.Fails+m.Leaves != "" || m.hangs() {
			continue
		}
		active := m.Is.Active && m.Is.ConfigEpoch == c.Epoch
		switch {
		case m.Role == base.RoleOut:
			r.Role, why = base.RoleSyncing, fmt.Sprintf("node %d is back", m.Node)
		case m.Role == base.RoleSyncing && active && !c.rests(m) && m.Is.WaitsFor == 0 && m.Is.Commit > 0 &&
			m.Is.Commit+joinsWithin >= commit:
			r.Role, why = base.RoleJoining, fmt.Sprintf("node %d has almost all data", m.Node)
		case m.Role == base.RoleJoining && m.effective(c.Epoch):
			r.Role, why = base.RoleServing, fmt.Sprintf("node %d has all data", m.Node)
		}
	}
	if why == "" {
		return nil, ""
	}
	return to, why
}

// rests says whether a replica that was put out often waits before it joins. That keeps the others
// fast, but never leaves all writes on one disk.
func (c *Chain) rests(m *Member) bool {
	copies := 0
	for i := range c.Members {
		if o := &c.Members[i]; o.Role.Writes() && o.reports() {
			copies++
		}
	}
	return m.Quiescent && (copies > 1 || plant.On(plant.RestsAsSecond))
}

// replaced takes out a replica that others do without, or adds one that is missing.
func (c *Chain) replaced() ([]base.ReplicaDescriptor, string) {
	stay, serve := c.staying(), 0
	for i := range c.Members {
		if m := &c.Members[i]; m.Lost+m.Leaves == "" && m.Role == base.RoleServing && m.reports() {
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

// refed makes another replica the tail if the present one does not reach a replica that it should
// feed.
func (c *Chain) refed() ([]base.ReplicaDescriptor, string) {
	tail := c.Members[0]
	for _, m := range c.Members {
		if m.Role.Writes() {
			tail = m
		}
	}
	for _, m := range c.Members {
		if c.Still || tail.Role != base.RoleServing || m.Role != base.RoleSyncing || !m.reports() ||
			m.Is.WaitsFor != tail.Replica || m.waited() < blamedFor {
			continue
		}
		for i := len(c.Members) - 1; i >= 0; i-- {
			if o := &c.Members[i]; o.Role == base.RoleServing && o.reports() && o.Replica != tail.Replica {
				return append(slices.Delete(c.replicas(), i, i+1),
					o.ReplicaDescriptor), fmt.Sprintf("node %d does not reach node %d", tail.Node, m.Node)
			}
		}
	}
	return nil, ""
}

// ordered makes another replica the head once all others are whole.
func (c *Chain) ordered() ([]base.ReplicaDescriptor, string) {
	i := slices.IndexFunc(c.Members, func(m Member) bool { return m.Node == c.Head })
	if i <= 0 || c.Still || slices.ContainsFunc(c.Members, func(m Member) bool {
		return m.Role != base.RoleServing || !m.reports()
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

// bereft strikes off orphans that have lost their data.
func (c *Chain) bereft() ([]base.ReplicaDescriptor, string) {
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

// reports says whether placement hears of a replica.
func (m *Member) reports() bool { return m.Alive && m.Lost == "" && m.Is.Replica == m.Replica }

// waited returns for how long a replica had waited for Is.WaitsFor when it reported.
func (m *Member) waited() time.Duration { return time.Duration(m.Is.WaitedMS) * time.Millisecond }

// hangs says whether a replica's disk saves nothing, by its own word.
func (m *Member) hangs() bool { return m.Is.WaitsFor == m.Replica && m.waited() >= savesNothingFor }

// fenced says whether a replica takes no part in an epoch, nor in earlier ones, by its own word.
func (m *Member) fenced(epoch uint64) bool {
	return m.Fenced || m.Is.Replica == m.Replica && !m.Is.Active && m.Is.ConfigEpoch >= epoch
}

// effective says whether a replica has applied everything up to the configuration entry of an
// epoch.
func (m *Member) effective(epoch uint64) bool {
	return m.reports() && m.Is.Active && m.Is.Effective && m.Is.ConfigEpoch == epoch
}
