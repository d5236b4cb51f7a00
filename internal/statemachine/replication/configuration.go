package replication

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Configuration lists the members of a group, with their nodes and roles.
type Configuration struct {
	Epoch   uint64 // rises with every change
	Term    uint64 // in which a chain's head orders; raft elects by terms of its own
	Members []base.ReplicaDescriptor
}

// ConfigurationOf returns the configuration that a range's descriptor contains.
func ConfigurationOf(d *base.RangeDescriptor) Configuration {
	return Configuration{Epoch: d.ConfigEpoch, Term: d.Term, Members: d.Replicas}
}

// Install makes the configuration that of a range.
func (c *Configuration) Install(d *base.RangeDescriptor) {
	d.ConfigEpoch, d.Term, d.Replicas = c.Epoch, c.Term, c.Members
	for _, r := range c.Members {
		d.NextReplica = max(d.NextReplica, r.Replica+1)
	}
}

// Member returns a member of the group; false if the replica is none.
func (c *Configuration) Member(id base.ReplicaID) (base.ReplicaDescriptor, bool) {
	for _, r := range c.Members {
		if r.Replica == id {
			return r, true
		}
	}
	return base.ReplicaDescriptor{}, false
}

// NodeOf returns the node of a member; 0 if the replica is none.
func (c *Configuration) NodeOf(id base.ReplicaID) base.NodeID {
	r, _ := c.Member(id)
	return r.Node
}

// Joint says whether the old voters and the new ones must both agree.
func (c *Configuration) Joint() bool {
	return slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return r.Role.Joint() })
}

// Settled returns the members that follow a joint configuration.
func (c *Configuration) Settled() []base.ReplicaDescriptor {
	var members []base.ReplicaDescriptor
	for _, r := range c.Members {
		switch r.Role {
		case base.RoleOutgoing:
			continue
		case base.RoleIncoming:
			r.Role = base.RoleVoter
		case base.RoleDemoting:
			r.Role = base.RoleLearner
		}
		members = append(members, r)
	}
	return members
}

// Append appends the encoding of the configuration. In a chain it is the data of a configuration
// entry.
func (c *Configuration) Append(b []byte) []byte {
	return codec.AppendList(codec.AppendNumbers(b, c.Epoch, c.Term), c.Members, codec.AppendReplica)
}

// Read reads a configuration of any protocol.
func (c *Configuration) Read(r *codec.Reader) {
	c.Epoch, c.Term = r.Uvarint(), r.Uvarint()
	c.Members = codec.List(r, codec.MinReplica, (*codec.Reader).Replica)
}

// Decode reads the configuration of a chain. Errors are faults of kind Corrupt.
func (c *Configuration) Decode(data []byte) error {
	r := codec.NewReader(data)
	if c.Read(&r); !r.Failed() && !c.validChain() {
		r.Fail("epoch %d has no head that serves, or members that no chain has", c.Epoch)
	}
	return r.End("a chain's configuration")
}

// validChain says whether the members make a chain, whose first replica in the write path serves.
func (c *Configuration) validChain() bool {
	head := slices.IndexFunc(c.Members, func(r base.ReplicaDescriptor) bool { return r.Role.Writes() })
	return c.distinct() && head >= 0 && c.Members[head].Role == base.RoleServing &&
		!slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return !base.ProtocolChain.Has(r.Role) })
}

// Change is a change of members under raft, as the data of a configuration entry. It replaces the
// members of the configuration with the epoch Epoch. If a replica is in another one when it applies
// the entry, the change is void.
type Change struct {
	Epoch   uint64
	Members []base.ReplicaDescriptor
}

// Append appends the encoding of the change.
func (x *Change) Append(b []byte) []byte {
	return codec.AppendList(binary.AppendUvarint(b, x.Epoch), x.Members, codec.AppendReplica)
}

// Decode reads the data of a configuration entry. Errors are faults of kind Corrupt.
func (x *Change) Decode(data []byte) error {
	r := codec.NewReader(data)
	x.Epoch = r.Uvarint()
	x.Members = codec.List(&r, codec.MinReplica, (*codec.Reader).Replica)
	return r.End("a change of members")
}

// Next returns the configuration that a range has after a configuration entry with this data; false
// if the entry is void. All replicas judge alike. Errors are faults of kind Corrupt.
//
// Under raft the replicas themselves judge a change. A chain's configuration was judged before the
// record of it was written, and is taken as it is.
func Next(d *base.RangeDescriptor, data []byte) (next Configuration, ok bool, err error) {
	before := ConfigurationOf(d)
	if d.Protocol == base.ProtocolChain {
		err = next.Decode(data)
		return next, next.Epoch > before.Epoch, err
	}
	var change Change
	if err = change.Decode(data); err != nil {
		return before, false, err
	}
	next, ok = before.After(&change)
	return next, ok, nil
}

// After returns the configuration that a change leads to; false if the change is void. All
// replicas judge alike.
//
// One change adds or removes one learner, or begins a joint configuration, or ends it. The replicas
// that a joint configuration makes voters were learners before, so that they have the log.
func (c *Configuration) After(x *Change) (next Configuration, ok bool) {
	next = Configuration{Epoch: c.Epoch + 1, Members: x.Members}
	switch {
	case x.Epoch != c.Epoch || !next.validRaft():
		return *c, false
	case c.Joint():
		return next, slices.Equal(x.Members, c.Settled())
	}
	learners := 0
	for _, r := range x.Members {
		was, member := c.Member(r.Replica)
		switch {
		case !member && r.Role == base.RoleLearner:
			learners++
		case was.Node != r.Node || was.Instance != r.Instance:
			return *c, false
		case was.Role == r.Role:
		case was.Role == base.RoleLearner && r.Role == base.RoleIncoming:
		case was.Role == base.RoleVoter && (r.Role == base.RoleOutgoing || r.Role == base.RoleDemoting):
		default:
			return *c, false
		}
	}
	for _, r := range c.Members {
		if _, member := next.Member(r.Replica); !member {
			if r.Role != base.RoleLearner {
				return *c, false
			}
			learners++
		}
	}
	if next.Joint() {
		return next, learners == 0
	}
	return next, learners == 1
}

// validRaft says whether each replica and each node has one place, and some replicas vote in the end.
func (c *Configuration) validRaft() bool {
	return c.distinct() && slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return r.Role.Stays() }) &&
		!slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return !base.ProtocolRaft.Has(r.Role) })
}

// distinct says whether each replica and each node has one place.
func (c *Configuration) distinct() bool {
	for i, r := range c.Members {
		if r.Replica == 0 || slices.ContainsFunc(c.Members[:i], func(o base.ReplicaDescriptor) bool {
			return o.Replica == r.Replica || o.Node == r.Node
		}) {
			return false
		}
	}
	return true
}
