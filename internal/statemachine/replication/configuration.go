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
	Term    uint64 // term of the chain's head; Raft does not use this field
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

// Settled returns the members that the range will have once it leaves its joint configuration. Each
// member has its final role.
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

// Append appends the encoded configuration to b. Chain replication stores this encoding in its
// configuration log entries.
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

// validChain reports whether c is a valid chain configuration. The members must be distinct and
// have chain roles, and the head must have RoleServing.
func (c *Configuration) validChain() bool {
	head := slices.IndexFunc(c.Members, func(r base.ReplicaDescriptor) bool { return r.Role.Writes() })
	return c.distinct() && head >= 0 && c.Members[head].Role == base.RoleServing &&
		!slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return !base.ProtocolChain.Has(r.Role) })
}

// Change is a Raft membership change, stored as the data of a configuration entry. Members is the
// new member list. Epoch is the version of the configuration that the change replaces. A range
// ignores the change if its configuration has another epoch when it applies the entry.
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

// Next returns the configuration that range d has after it applies a configuration entry. The
// argument `data` is the entry's content. Next returns false if the entry must be ignored. The
// result is deterministic, so all replicas agree. Errors have kind Corrupt.
//
// Under Raft, the replicas validate the change themselves. Under chain replication, the placement
// service has already validated it, so Next only checks that the new epoch is higher.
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

// After returns the configuration that results from a membership change. It returns false if the
// change is invalid or stale and must be ignored. The result is deterministic, so all replicas
// agree.
//
// A valid change adds one learner, removes one learner, enters a joint configuration, or leaves a
// joint configuration. The only way to add a voter is to promote a learner in a joint
// configuration. This ensures that a new voter already has the log.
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

// validRaft reports whether c is a valid Raft configuration. The members must be distinct and have
// Raft roles, and at least one must be a voter in the new configuration.
func (c *Configuration) validRaft() bool {
	return c.distinct() && slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool {
		return r.Role.IsNewVoter()
	}) &&
		!slices.ContainsFunc(c.Members, func(r base.ReplicaDescriptor) bool { return !base.ProtocolRaft.Has(r.Role) })
}

// distinct reports whether every member has its own nonzero replica ID and its own node.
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
