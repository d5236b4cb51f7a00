package chain

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/mutation"
)

// placement is that of one term. The product's plan decides, or any other record that its rules
// allow is written.
type placement struct {
	term    int
	leases  *allocator.Leases
	known   map[base.ReplicaID]allocator.Replica
	heard   map[base.ReplicaID]clock.Mono
	past    allocator.ChainPast
	decided *replication.Configuration // and not written yet
	lift    func()
	late    []replication.Configuration // decided by earlier ones, and still on their way to the system range
}

// elect begins a term of placement, which knows only the record.
func (w *world) elect() {
	was := w.placement
	w.placement = placement{
		term: was.term + 1, leases: allocator.NewLeases(allocator.LeaseLength, w.now), late: was.late,
		known: make(map[base.ReplicaID]allocator.Replica), heard: make(map[base.ReplicaID]clock.Mono),
	}
	if was.decided != nil {
		w.late = append(w.late, *was.decided)
	}
}

func role(c *replication.Configuration, id base.ReplicaID) base.Role {
	r, _ := c.Member(id)
	return r.Role
}

// status returns what a replica says now; nothing if it is down.
func (p *peer) status() (st replication.Status) {
	if p.machine != nil {
		st = p.machine.Status()
	}
	return st
}

// report tells placement what the host's last turn showed. The answer may bring a lease, and the
// record.
func (w *world) report(p *peer) {
	if p.machine == nil || w.cut[p.id] {
		return
	}
	st, life, sent := p.shown, p.life, w.now
	epoch := st.Epoch
	if mutation.On(mutation.EpochNotBegun) {
		epoch = p.machine.epoch
	}
	is := allocator.Replica{
		Replica: p.id, ConfigEpoch: epoch, Active: st.Active, Effective: st.Effective,
		Last: st.LastIndex, Commit: st.Commit, Saved: st.Saved, WaitsFor: st.WaitsFor,
	}
	if st.WaitsFor != 0 {
		is.WaitedMS = uint64(max(0, sent.Sub(st.Since).Milliseconds()))
	}
	w.post(message{do: func() {
		if w.cut[p.id] || sent < w.heard[p.id] {
			return
		}
		w.heard[p.id], w.known[p.id] = w.now, is
		record := *w.latest()
		stale := is.Active && is.ConfigEpoch != record.Epoch && !mutation.On(mutation.GrantToStale)
		lease := w.placement.leases.Grant(node(p.id), 0, w.now) && !stale
		w.post(message{do: func() {
			if p.machine == nil || p.life != life {
				return
			}
			if lease {
				w.leases[p.id] = max(w.leases[p.id], sent)
			}
			if w.tamed || w.rng.IntN(2) == 0 { // the record may come later than the lease
				w.learn(p, &record)
			}
		}})
	}})
}

// learn tells a replica a record.
func (w *world) learn(p *peer, c *replication.Configuration) {
	if c.Epoch > p.machine.epoch {
		w.trace("%d installs %d", p.id, c.Epoch)
	}
	p.machine.Notice(w.now, replication.Configure{Configuration: *c})
}

// coordinate has placement decide on a record, or write the one that it decided on.
func (w *world) coordinate() {
	switch {
	case len(w.late) > 0 && w.rng.IntN(6) == 0:
		if late := w.late[0]; mutation.On(mutation.StalePlacement) && late.Epoch == w.latest().Epoch+1 {
			w.write(&late)
		}
		w.late = w.late[1:]
	case w.decided == nil:
		w.decide()
	case !w.tamed && w.rng.IntN(10) == 0:
		w.elect()
	default:
		w.write(w.decided)
		w.decided = nil
		w.lift()
	}
}

func (w *world) decide() {
	c := w.chain()
	d := c.Next()
	if d.Record != nil && !mutation.Built {
		if err := c.Allows(d.Record); err != nil {
			w.fail("the plan breaks a rule: %v\n%+v\n%+v", err, c, d.Record)
		}
	}
	if !w.tamed && w.rng.IntN(3) > 0 {
		d = w.any(c)
	}
	if d.Fence.Replica != 0 {
		w.fence(w.peer(d.Fence.Replica), c.Epoch)
	}
	w.past.Decided(c, d, w.now)
	if d.Record != nil {
		w.decided, w.lift = d.Record, w.placement.leases.Bar(d.Lapsed)
		w.trace("placement decides on record %d: %s", d.Record.Epoch, d.Reason)
	}
}

// chain returns what placement knows of the chain.
func (w *world) chain() *allocator.Chain {
	c := &allocator.Chain{
		Epoch: w.latest().Epoch, Term: w.latest().Term, Wanted: len(w.peers),
		NextReplica: base.ReplicaID(len(w.peers) + 1),
		Spare:       func() (base.NodeID, base.InstanceID, bool) { return 0, 0, false },
	}
	for _, r := range w.latest().Members {
		heard := w.heard[r.Replica]
		m := allocator.Member{
			ReplicaDescriptor: r, Report: w.known[r.Replica], LastHeard: heard,
			Alive: heard != 0 && w.now.Sub(heard) <= allocator.LeaseLength, Lapsed: w.placement.leases.Over(r, w.now),
		}
		if m.Stops = w.stops == r.Replica; m.Stops {
			m.Fails = "it stops"
		}
		c.Members = append(c.Members, m)
	}
	w.past.Recall(c, w.now)
	return c
}

// any returns some record that the rules allow; none if its choice is not allowed.
func (w *world) any(c *allocator.Chain) allocator.Decision {
	next := &replication.Configuration{Epoch: c.Epoch + 1, Term: c.Epoch + 1, Members: slices.Clone(w.latest().Members)}
	if w.rng.IntN(3) == 0 {
		next.Term = c.Term
	}
	for range 1 + w.rng.IntN(2) {
		r := &next.Members[w.rng.IntN(len(next.Members))]
		switch w.rng.IntN(5) {
		case 0:
			r.Role = base.RoleOut
		case 1:
			o := &next.Members[w.rng.IntN(len(next.Members))]
			*r, *o = *o, *r
		default:
			if up := map[base.Role]base.Role{
				base.RoleOut: base.RoleSyncing, base.RoleSyncing: base.RoleJoining, base.RoleJoining: base.RoleServing,
			}; up[r.Role] != 0 {
				r.Role = up[r.Role]
			}
		}
	}
	if c.Allows(next) != nil {
		return allocator.Decision{}
	}
	d := allocator.Decision{Record: next, Reason: "the rules allow it"}
	for _, m := range c.Members {
		if fenced := m.Fenced || !m.Report.Active && m.Report.ConfigEpoch >= c.Epoch; !fenced && m.Role.Writes() &&
			!role(next, m.Replica).Writes() {
			d.Lapsed = append(d.Lapsed, m.ReplicaDescriptor)
		}
	}
	return d
}

// fence asks a replica to take no part in an epoch.
func (w *world) fence(p *peer, epoch uint64) {
	term := w.term
	w.post(message{do: func() {
		if p.machine != nil && !w.cut[p.id] {
			w.trace("%d is fenced at %d", p.id, epoch)
			p.machine.Notice(w.now, replication.Fence{Epoch: epoch})
			p.fencing, p.fencedBy = epoch, term
		}
	}})
}

// sayFenced tells placement that a replica takes no part any more, once a turn has shown that.
func (w *world) sayFenced(p *peer) {
	if epoch, term := p.fencing, p.fencedBy; epoch != 0 && !p.shown.Active && p.shown.Epoch >= epoch {
		p.fencing = 0
		w.post(message{do: func() {
			if w.term == term {
				w.past.Fenced(p.id, epoch)
			}
		}})
	}
}

// write makes a record the truth, and checks that whoever serves by it has everything.
func (w *world) write(c *replication.Configuration) {
	w.records = append(w.records, *c)
	w.count.records++
	if slices.ContainsFunc(w.peers, func(p *peer) bool { return p.status().LastIndex > p.applied }) {
		w.count.dirty++
	}
	w.trace("record %d in term %d: %v", c.Epoch, c.Term, c.Members)
	for _, r := range c.Members {
		if r.Role != base.RoleServing {
			continue
		}
		disk := &w.peer(r.Replica).disk
		for i := disk.First(); i <= uint64(len(w.committed))+firstIndex; i++ {
			if t, err := disk.Term(i); i > firstIndex && (err != nil || t != w.committed[i-firstIndex-1].Term) {
				w.fail("replica %d serves in epoch %d without entry %d, of %d committed",
					r.Replica, c.Epoch, i, len(w.committed)+firstIndex)
			}
		}
	}
}

// pass lets some time pass: a message takes some hundred milliseconds, or more. Without faults
// everything is faster, because a replica that keeps its neighbour waiting for a second is put out.
func (w *world) pass() {
	most := 12 * time.Millisecond
	if w.tamed {
		most /= 3
	}
	w.now = w.now.Add(1 + time.Duration(w.rng.IntN(int(most))))
}
