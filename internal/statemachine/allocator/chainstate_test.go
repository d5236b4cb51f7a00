package allocator

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// hang has the disk of a node save nothing of a range for some time.
func (v *View) hang(on base.NodeID, id base.RangeID, d time.Duration) {
	r := v.replica(on, id)
	r.WaitsFor, r.WaitedMS = r.Replica, uint64(d.Milliseconds())
	v.Report(on, false, []Replica{r}, nil)
}

// A chain's state names the node that it is waiting for, and the remedy.
func TestChainStates(t *testing.T) {
	const id = 10
	node := func(id base.NodeID, instance base.InstanceID, v *View) {
		n := catalogue.Node{NodeDescriptor: base.NodeDescriptor{Node: id, Instance: instance, Peer: "a:1"}}
		if err := v.Catalogue.Put(catalogue.NodeKey(id), catalogue.NodeTable.Encode(&n)); err != nil {
			t.Fatal(err)
		}
	}
	for _, x := range []struct {
		what, chain string
		change      func(v *View)
		state       string
		waits       string // parts of the sentence
	}{
		{"all is well", "1 2 3", func(*View) {}, ChainServing, ""},
		{"one is away", "1 2 3-", func(v *View) {
			v.Nodes[13].LastHeard -= clock.Mono(20 * time.Second)
		}, ChainRepairing, "node 13 (out, unreachable for 20s)|restart it|5m0s after"},
		{"one may hold a lease", "1 2 3", func(v *View) {
			v.Nodes[13].LastHeard -= clock.Mono(4 * time.Second)
			v.Leases.Grant(13, 0, minute)
		}, ChainRepairing, "node 13 is unreachable|no action is needed"},
		{"one has been silent for a moment, and holds up its neighbour", "1 2 3", func(v *View) {
			v.Nodes[13].LastHeard -= clock.Mono(2 * time.Second)
			r := v.replica(12, id)
			r.WaitsFor, r.WaitedMS = 3, 1500
			v.Report(12, false, []Replica{r}, nil)
		}, ChainRepairing, "node 12 has waited 1.5s for node 13|without that node"},
		{"one gets its data", "1 2 3~", func(v *View) {
			r := v.replica(13, id)
			r.Commit = 100
			v.Report(13, false, []Replica{r}, nil)
		}, ChainRepairing, "node 13 (syncing)|100 of 5000 log entries"},
		{"a disk hangs", "1 2 3", func(v *View) { v.hang(13, id, 4*time.Second) }, ChainRepairing,
			"the disk of node 13 is stalled|no action is needed"},
		{"a disk has hung since its replica was put out", "1 2 3-", func(v *View) {
			v.hang(13, id, time.Minute)
		}, ChainRepairing, "node 13 (out): its disk is stalled"},
		{"a disk has hung for long", "1 2 3-", func(v *View) { v.hang(13, id, 6*time.Minute) }, ChainRepairing,
			"the disk of node 13 has been stalled for 6m0s"},
		{"it changes its protocol", "1 2 3", func(v *View) {
			r := v.replica(12, id)
			r.Next = base.ProtocolRaft
			v.Report(12, false, []Replica{r}, nil)
		}, ChainSwitching, "node 11 has not yet applied the last entry of the old protocol's log"},
		{"one is missing, and no node is free", "1 2", func(*View) {}, ChainShort, "2 of 3 replicas|--join"},
		{"the last one with all data is silent", "1 2+ 3-", func(v *View) {
			v.Nodes[11].LastHeard -= clock.Mono(50 * time.Second)
		},
			ChainUnavailable,
			"node 11 (serving, unreachable for 50s) has all data|restart that node|recover 10 --from 12"},
		{"the last one with all data has lost them", "1 2+ 3-", func(v *View) {
			node(11, 5, v)
		}, ChainLost, "node 11 has lost its stores|from a backup"},
		{"nobody has reported yet", "1 2 3", func(v *View) {
			v.Since = minute
			v.Forget(12)
		}, ChainRepairing, "new leader"},
	} {
		v := view(t, 0)
		v.DownAfter = 5 * time.Minute
		d := catalogue.NewRange(id, keys.KeyspaceSpan(7), 7, 0, nil)
		if err := v.Catalogue.Put(catalogue.KeyspaceKey("k"),
			catalogue.KeyspaceTable.Encode(&catalogue.Keyspace{
				ID: 7, Name: "k", Protocol: base.ProtocolChain, Replicas: 3,
			})); err != nil {
			t.Fatal(err)
		}
		d.Protocol, d.ConfigEpoch, d.Term, d.NextReplica = base.ProtocolChain, 7, 5, 9
		d.Replicas = recorded(x.chain).Members
		for i := range d.Replicas {
			d.Replicas[i].Instance = 0
		}
		v.hold(t, d)
		for _, r := range d.Replicas {
			node(r.Node, 0, v)
			is := Replica{
				Range: id, Replica: r.Replica, ConfigEpoch: 7, Active: r.Role != base.RoleOut,
				Effective: r.Role == base.RoleServing, Commit: 5000,
			}
			v.Report(r.Node, true, []Replica{is}, nil).LastHeard = minute
		}
		x.change(v)
		list, next := v.Pass(minute).ChainStates(catalogue.RangesSpan())
		if len(list) != 1 || next != nil || list[0].Range != id ||
			list[0].Wanted != 3 || len(list[0].Members) != len(d.Replicas) {
			t.Errorf("%s: %+v, %q", x.what, list, next)
			continue
		}
		if list[0].State != x.state || x.waits == "" && list[0].Waits != "" {
			t.Errorf("%s: it is %s, %q", x.what, list[0].State, list[0].Waits)
		}
		for part := range strings.SplitSeq(x.waits, "|") {
			if !strings.Contains(list[0].Waits, part) {
				t.Errorf("%s: %q, want %q", x.what, list[0].Waits, part)
			}
		}
		for i, m := range list[0].Members {
			if whole := d.Replicas[i].Role == base.RoleServing &&
				x.state != ChainLost && v.Alive(d.Replicas[i].Node, minute); whole != (m.Reason == "") {
				t.Errorf("%s: of node %d it says %q", x.what, d.Replicas[i].Node, m.Reason)
			}
		}
	}
}

// A large cluster has more chains than fit in one response.
func TestChainStatesArePaginated(t *testing.T) {
	v := view(t, 1, 1)
	const many = maxChainsPerPage + 7
	for i := range base.RangeID(many) {
		d := catalogue.NewRange(10+i, keys.KeyspaceSpan(7+base.KeyspaceID(i)), 7+base.KeyspaceID(i), 0,
			[]base.NodeID{1})
		d.Protocol, d.Replicas[0].Role = base.ProtocolChain, base.RoleServing
		v.hold(t, d)
	}
	seen := 0
	for of := catalogue.RangesSpan(); ; {
		list, next := v.Pass(minute).ChainStates(of)
		for _, c := range list {
			if c.Range != base.RangeID(10+seen) {
				t.Fatalf("range %d comes after %d others", c.Range, seen)
			}
			seen++
		}
		if of.Start = next; next == nil {
			break
		}
	}
	if seen != many {
		t.Errorf("%d of %d chains", seen, many)
	}
}

func TestChainState(t *testing.T) {
	v := view(t, 3, 1, 2, 3)
	v.hold(t, catalogue.NewRange(10, keys.KeyspaceSpan(7), 7, 0, []base.NodeID{1, 2, 3}))
	if _, err := v.Pass(minute).ChainState(10); fault.KindOf(err) != fault.Invalid ||
		!strings.Contains(err.Error(), "not a chain") {
		t.Errorf("of a range with raft: %v", err)
	}
	if _, err := v.Pass(minute).ChainState(11); fault.KindOf(err) != fault.NotFound {
		t.Errorf("of no range: %v", err)
	}
}

// Users can reorder the write path. The other members stay after it.
func TestReorder(t *testing.T) {
	for _, x := range []struct {
		what, chain string
		nodes       []base.NodeID
		want        string // the record, or part of the error
	}{
		{"another head", "1 2 3", []base.NodeID{13, 11, 12}, "3 1 2 in term 8: a user requested this chain order"},
		{"another tail", "1 2 3", []base.NodeID{11, 13, 12}, "1 3 2 in term 5: a user requested this chain order"},
		{"one that joins moves, one that is out does not", "1 2+ 3 4-", []base.NodeID{11, 13, 12},
			"1 3 2+ 4- in term 5: a user requested this chain order"},
		{"as it is", "1 2+ 3-", []base.NodeID{11, 12}, ""},
		{"nobody", "1 2", nil, "node 11 is in the write path but missing"},
		{"one is missing", "1 2", []base.NodeID{12}, "node 11 is in the write path but missing"},
		{"one twice", "1 2", []base.NodeID{12, 12}, "node 12 is listed twice"},
		{"a stranger", "1 2", []base.NodeID{12, 11, 14}, "node 14 is not in the chain's write path"},
		{"one that is out", "1 2-", []base.NodeID{11, 12}, "node 12 is not in the chain's write path"},
		{"a head that may lack data", "1 2+", []base.NodeID{12, 11}, "node 12 may lack data"},
	} {
		c := chained(x.chain)
		to, err := c.inOrder(x.nodes)
		switch {
		case err != nil:
			if x.want == "" || !strings.Contains(err.Error(), x.want) || fault.KindOf(err) != fault.Invalid {
				t.Errorf("%s: %v, want %q", x.what, err, x.want)
			}
		case slices.Equal(to, c.replicas()):
			if x.want != "" {
				t.Errorf("%s: nothing changes, want %q", x.what, x.want)
			}
		default:
			if d := c.decide(to, "a user requested this chain order"); d.String() != x.want ||
				c.Allows(d.Record) != nil {
				t.Errorf("%s: %q, want %q; %v", x.what, d, x.want, c.Allows(d.Record))
			}
		}
	}
	c := chained("1 2")
	c.silence(2)
	if _, err := c.inOrder([]base.NodeID{12, 11}); err == nil || !strings.Contains(err.Error(), "is unreachable") {
		t.Errorf("a silent head: %v", err)
	}
}

// The chain had two of its three replicas, so the target of the move has only filled the gap.
func TestMoveInAChainEndsIfNoNodeCanReplaceItsSource(t *testing.T) {
	for nodes, ends := range map[int]bool{3: true, 4: false} {
		v := view(t, nodes, []base.NodeID{1, 2, 3, 4}[:nodes]...)
		d := catalogue.NewRange(10, keys.KeyspaceSpan(7), 7, 0, []base.NodeID{3, 2, 1})
		v.hold(t, Replicating(base.ProtocolChain, []base.RangeDescriptor{d})[0])
		v.move(t, catalogue.Move{Range: 10, From: 2, To: 1})
		if ended, cause := v.Pass(minute).Ended(); (len(ended) == 1) != ends {
			t.Errorf("with %d nodes, these moves have ended: %v, %q", nodes, ended, cause)
		}
	}
}

// A user moves a chain's head to another node. The move completes after the new replica has caught
// up.
func TestMoveInAChain(t *testing.T) {
	v := view(t, 4, 1, 2, 3, 4)
	d := catalogue.NewRange(10, keys.KeyspaceSpan(7), 7, 0, []base.NodeID{1, 2, 3})
	d.Protocol, d.ConfigEpoch, d.Term = base.ProtocolChain, 7, 7
	for i := range d.Replicas {
		d.Replicas[i].Role = base.RoleServing
	}
	v.hold(t, d)
	if err := v.Pass(minute).MayMove(catalogue.Move{Range: 10, To: 2}); err == nil ||
		!strings.Contains(fault.As(err).Remedy, "chain reorder") {
		t.Errorf("a transfer of leadership: %v", err)
	}
	order := catalogue.Move{Range: 10, From: 1, To: 4}
	if err := v.Pass(minute).MayMove(order); err != nil {
		t.Fatal(err)
	}
	v.move(t, order)
	var steps []string
	for range 10 {
		for _, r := range d.Replicas {
			v.Report(r.Node, true, []Replica{
				{Range: 10, Replica: r.Replica, ConfigEpoch: d.ConfigEpoch, Active: true, Effective: true, Commit: 9},
			}, nil).LastHeard = minute
		}
		look := v.Pass(minute)
		if ended, cause := look.Ended(); len(ended) == 1 && cause[0] == "" {
			break
		}
		if all := look.Operators(); len(all) != 1 || all[0].Kind != KindMove || !all[0].Ordered {
			t.Errorf("the operators are %+v", all)
		}
		for _, s := range look.Chains() {
			steps = append(steps, s.String())
			d.ConfigEpoch, d.Term, d.Replicas = s.Record.Epoch, s.Record.Term, s.Record.Members
			v.hold(t, d)
		}
	}
	const cause = ": a user requested a move from node 1 to node 4"
	want := []string{
		"2 1 3 in term 8" + cause, "2 1 3 4~ in term 8: it has 2 of 3 replicas",
		"2 1 3 4+ in term 8: node 4 has almost caught up", "2 1 3 4 in term 8: node 4 has caught up",
		"2 3 4 in term 8" + cause,
	}
	if !slices.Equal(steps, want) {
		t.Errorf("the steps are %q, want %q", steps, want)
	}
	if _, stays := d.ReplicaOn(1); stays || len(d.Replicas) != 3 {
		t.Errorf("now it is on %v", d.Replicas)
	}
}

// A node may be about to apply the split that creates its replica. If it never does, the replica is
// replaced.
func TestChainWaitsForReplicaCreatedBySplit(t *testing.T) {
	v := view(t, 13)
	d := catalogue.NewRange(10, keys.KeyspaceSpan(7), 7, 0, nil)
	d.Protocol, d.SpanEpoch, d.ConfigEpoch, d.Term, d.NextReplica = base.ProtocolChain, 2, 8, 8, 9
	d.Replicas = recorded("1 2 3").Members
	for i := range d.Replicas {
		d.Replicas[i].Instance = 0
	}
	v.hold(t, d)
	at := func(now clock.Mono) (cause string) {
		for _, r := range d.Replicas {
			var is []Replica
			if r.Replica != 3 {
				is = []Replica{{Range: 10, Replica: r.Replica, ConfigEpoch: 8, Active: true}}
			}
			v.Report(r.Node, true, is, nil).LastHeard = now
		}
		for _, s := range v.Pass(now).Chains() {
			cause += s.Reason
		}
		return cause
	}
	if cause := at(minute) + at(minute.Add(missingReplicaTimeout-1)); cause != "" {
		t.Errorf("after a moment: %s", cause)
	}
	if cause := at(minute.Add(missingReplicaTimeout)); !strings.Contains(cause, "node 13 no longer has its replica") {
		t.Errorf("after a while: %q", cause)
	}
}

// The head moves to the node where most writes enter, and stays there. The tail goes to the node
// that leads the fewest ranges.
func TestChainHeadMovesToDominantWriter(t *testing.T) {
	v := view(t, 3, 1, 2, 3)
	now := v.Nodes[1].LastHeard.Add(10 * time.Second)
	order := []base.NodeID{1, 2, 3}
	next := func(writes base.Shares) string {
		t.Helper()
		d := catalogue.NewRange(10, keys.KeyspaceSpan(7), 7, 0, order)
		d.Protocol, d.ConfigEpoch, d.Term, d.NextReplica = base.ProtocolChain, 7, 7, 9
		for i := range d.Replicas {
			d.Replicas[i].Role, d.Replicas[i].Replica = base.RoleServing, base.ReplicaID(d.Replicas[i].Node)
		}
		v.hold(t, d)
		for i, n := range order {
			list := []Replica{
				{Range: 10, Replica: base.ReplicaID(n), ConfigEpoch: 7, Active: true, Effective: true, Commit: 9,
					IsLeader: i == 0, Term: 7},
			}
			if i == 0 {
				list[0].Writes = writes
			}
			for r := range base.RangeID(n - 1) { // node 3 leads two other ranges, node 2 one
				list = append(list, Replica{Range: 100*base.RangeID(n) + r, Replica: 1, IsLeader: true, Term: 7})
			}
			v.Report(n, true, list, nil).LastHeard = now
		}
		now = now.Add(time.Minute)
		for _, n := range order {
			v.Nodes[n].LastHeard = now
		}
		s := v.Pass(now).Chains()
		if len(s) == 0 || s[0].Record == nil {
			return ""
		}
		order = nil
		for _, r := range s[0].Record.Members {
			order = append(order, r.Node)
		}
		return s[0].Reason
	}
	for _, x := range []struct {
		what   string
		writes base.Shares // in the order of the chain
		want   []base.NodeID
	}{
		{"writes come from everywhere", base.Shares{40, 30, 30}, []base.NodeID{1, 2, 3}},
		{"most come through node 3", base.Shares{10, 20, 70}, []base.NodeID{3, 2, 1}},
		{"still, and node 1 leads fewer ranges", base.Shares{90, 10}, []base.NodeID{3, 2, 1}},
		{"there are few writes", base.Shares{}, []base.NodeID{3, 2, 1}},
	} {
		if cause := next(x.writes); !slices.Equal(order, x.want) {
			t.Errorf("%s: %v (%s), want %v", x.what, order, cause, x.want)
		}
	}
	if next(base.Shares{40, 30, 30}); order[0] == 3 {
		t.Error("the head stays although no writes keep it, and its node leads two other ranges")
	}
}

// Lag estimates how much data a member lacks.
func TestLag(t *testing.T) {
	s := &ChainState{Members: []MemberState{
		{Role: base.RoleServing, Report: Replica{Last: 50, Commit: 40, Bytes: 7000, EntrySize: 100}},
		{Role: base.RoleServing, Report: Replica{Last: 47, Commit: 40}}, {Role: base.RoleSyncing},
		{Role: base.RoleOrphan, Report: Replica{Last: 60, Commit: 60}},
	}}
	for i, want := range []uint64{0, 300, 7000, 0} {
		if got := s.Lag(&s.Members[i]); got != want {
			t.Errorf("member %d lacks %d bytes, want %d", i, got, want)
		}
	}
}

// While a chain adds a replica, an operator shows its progress.
func TestOperatorOfAChain(t *testing.T) {
	for _, x := range []struct {
		chain  string
		target uint8
		want   []Operator
	}{
		{"1 2 3", 0, nil},
		{"1 2 3-", 0, nil}, // it waits for a node
		{"1 2 3~", 0, []Operator{
			{Range: 10, Kind: KindAdd, Runs: true, Step: 2, Percent: 50, Reason: "it has 2 of 3 replicas"},
		}},
		{"1 2 3 4+", 4, []Operator{
			{Range: 10, Kind: KindAdd, Ordered: true, Runs: true, Step: 3, Reason: "it has 3 of 4 replicas"},
		}},
	} {
		v := view(t, 0)
		d := catalogue.NewRange(10, keys.KeyspaceSpan(7), 7, 0, nil)
		d.Protocol, d.ConfigEpoch, d.Term, d.Target, d.Replicas = base.ProtocolChain, 7, 7, x.target,
			recorded(x.chain).Members
		v.hold(t, d)
		for _, r := range d.Replicas {
			commit := uint64(5000)
			if r.Role == base.RoleSyncing {
				commit = 2500
			}
			v.Report(r.Node, true, []Replica{{Range: 10, Replica: r.Replica, ConfigEpoch: 7, Commit: commit}}, nil)
		}
		if got := v.Pass(minute).Operators(); !slices.Equal(got, x.want) {
			t.Errorf("%s: %+v, want %+v", x.chain, got, x.want)
		}
	}
}
