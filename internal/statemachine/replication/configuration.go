package replication

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Configuration lists the replicas of a range, with their nodes and roles.
type Configuration struct {
	Epoch   uint64 // incremented by every configuration change
	Term    uint64 // the term of a chain's head; unused by Raft, which tracks its own terms
	Members []base.ReplicaDescriptor
}

// ConfigurationOf returns the configuration that a range's descriptor contains.
func ConfigurationOf(d *base.RangeDescriptor) Configuration {
	return Configuration{Epoch: d.ConfigEpoch, Term: d.Term, Members: d.Replicas}
}

// Install writes the configuration into a range's descriptor.
func (c *Configuration) Install(d *base.RangeDescriptor) {
	d.ConfigEpoch, d.Term, d.Replicas = c.Epoch, c.Term, c.Members
	for _, r := range c.Members {
		d.NextReplica = max(d.NextReplica, r.Replica+1)
	}
}

// Member returns the member with the given ID, or false if there is none.
func (c *Configuration) Member(id base.ReplicaID) (base.ReplicaDescriptor, bool) {
	for _, r := range c.Members {
		if r.Replica == id {
			return r, true
		}
	}
	return base.ReplicaDescriptor{}, false
}

// NodeOf returns the node of a member, or 0 if the replica is not a member.
func (c *Configuration) NodeOf(id base.ReplicaID) base.NodeID {
	r, _ := c.Member(id)
	return r.Node
}

// Joint reports whether this is a joint configuration, in which decisions need a quorum of both the
// old and the new voters.
func (c *Configuration) Joint() bool {
	return slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return r.Role.Joint() })
}

// Settled returns the members that remain after leaving the joint configuration, with their final
// roles.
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

// Append appends the encoded configuration to b. In a chain, this encoding is the data of a
// configuration entry.
func (c *Configuration) Append(b []byte) []byte {
	return codec.AppendList(codec.AppendNumbers(b, c.Epoch, c.Term), c.Members, codec.AppendReplica)
}

// Read decodes a Raft or chain configuration from r, without validating it.
func (c *Configuration) Read(r *codec.Reader) {
	c.Epoch, c.Term = r.Uvarint(), r.Uvarint()
	c.Members = codec.List(r, codec.MinReplica, (*codec.Reader).Replica)
}

// Decode parses and validates the configuration of a chain. Errors have kind Corrupt.
func (c *Configuration) Decode(data []byte) error {
	r := codec.NewReader(data)
	if c.Read(&r); !r.Failed() && !c.validChain() {
		r.Fail("the chain of epoch %d has no serving head, or has duplicate or invalid members", c.Epoch)
	}
	return r.End("a chain's configuration")
}

// validChain reports whether the members are distinct, all have chain roles, and the head is
// serving.
func (c *Configuration) validChain() bool {
	head := slices.IndexFunc(c.Members, func(r base.ReplicaDescriptor) bool { return r.Role.Writes() })
	return c.distinct() && head >= 0 && c.Members[head].Role == base.RoleServing &&
		!slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return !base.ProtocolChain.Has(r.Role) })
}

// Change is a Raft membership change, stored as the data of a configuration entry. Members is the
// new member list, and Epoch is the configuration epoch on which the change is based. The change is
// ignored if the range has a different epoch when the entry is applied.
type Change struct {
	Epoch   uint64
	Members []base.ReplicaDescriptor
}

// Append appends the encoding of the change.
func (x *Change) Append(b []byte) []byte {
	return codec.AppendList(binary.AppendUvarint(b, x.Epoch), x.Members, codec.AppendReplica)
}

// Decode parses the data of a configuration entry. Errors have kind Corrupt.
func (x *Change) Decode(data []byte) error {
	r := codec.NewReader(data)
	x.Epoch = r.Uvarint()
	x.Members = codec.List(&r, codec.MinReplica, (*codec.Reader).Replica)
	return r.End("a membership change")
}

// Next returns a range's configuration after applying a configuration entry with this data. ok is
// false if the entry must be ignored. The result is deterministic, so all replicas agree. Errors
// have kind Corrupt.
//
// Under Raft, the replicas validate the change themselves. For a chain, the placement service has
// already validated the configuration, so Next only checks that the new epoch is higher.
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

// After returns the configuration that results from a membership change. ok is false if the change
// is invalid or stale and must be ignored. The result is deterministic, so all replicas agree.
//
// A valid change adds or removes one learner, enters a joint configuration, or leaves it. A joint
// configuration can add a voter only by promoting a learner, which ensures that the new voter
// already has the log.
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

// validRaft reports whether the members are distinct, all have Raft roles, and at least one will
// remain a voter.
func (c *Configuration) validRaft() bool {
	return c.distinct() && slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool {
		return r.Role.IsNewVoter()
	}) &&
		!slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return !base.ProtocolRaft.Has(r.Role) })
}

// distinct reports whether all replica IDs are nonzero, and no replica ID or node appears twice.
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
