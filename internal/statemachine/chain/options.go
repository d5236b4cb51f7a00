package chain

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Options holds a replica's identity, persisted state and limits.
type Options struct {
	replication.Start

	MaxMessageBytes     int // limit on entry bytes per message and per batch to apply; 0 means 1 MiB
	MaxInflightMessages int // limit on unacknowledged messages to one neighbour; 0 means 256
	MaxInflightBytes    int // limit on unacknowledged bytes to one neighbour; 0 means 16 MiB
	MaxUncommittedBytes int // limit on the uncommitted bytes in the chain's head replica; 0 means 64 MiB
}

const limit = replication.Limit

// Validate fills in defaults and returns an error if the options are invalid.
func (o *Options) Validate() error {
	for _, d := range []struct {
		field *int
		value int
	}{
		{&o.MaxMessageBytes, 1 << 20},
		{&o.MaxInflightMessages, 256},
		{&o.MaxInflightBytes, 16 << 20},
		{&o.MaxUncommittedBytes, 64 << 20},
	} {
		if *d.field == 0 {
			*d.field = d.value
		}
		if *d.field < 0 {
			return o.invalid("message and byte limits must not be negative, got %d", *d.field)
		}
	}
	switch {
	case o.Range == 0:
		return o.invalid("the Range option must be set")
	case !validReplica(o.Replica):
		return o.invalid("replica ID %d is zero or too large", o.Replica)
	case o.Log == nil || o.Lease == nil:
		return o.invalid("the Log and Lease options must be set")
	case o.Tick <= 0:
		return o.invalid("Tick must be positive, got %v", o.Tick)
	}
	if len(o.Config.Members) > 0 { // a replica that is waiting for a snapshot has no members yet
		if err := checkConfiguration(&o.Config); err != nil {
			return err.OnRange(o.Range)
		}
	}
	return o.CheckLog(base.ProtocolChain)
}

func (o *Options) invalid(format string, args ...any) error {
	return fault.New(fault.Invalid, "chain options: "+format, args...).OnRange(o.Range)
}

func validReplica(id base.ReplicaID) bool { return id != 0 && uint64(id) < limit }

// checkConfiguration returns an error if a chain configuration is invalid. It is invalid in these
// cases:
//   - A replica is listed twice.
//   - A replica has a role that chains do not use.
//   - The head is not serving.
//   - The term is greater than the epoch.
func checkConfiguration(c *replication.Configuration) *fault.Error {
	var head base.Role
	for i, r := range c.Members {
		known := slices.ContainsFunc(c.Members[:i], func(o base.ReplicaDescriptor) bool {
			return o.Replica == r.Replica
		})
		if known || !validReplica(r.Replica) || !base.ProtocolChain.Has(r.Role) {
			return fault.New(fault.Invalid,
				"chain members %v contain a duplicate replica, an invalid ID or an invalid role", c.Members)
		}
		if head == 0 && r.Role.Writes() {
			head = r.Role
		}
	}
	if head != base.RoleServing {
		return fault.New(fault.Invalid, "the head of a chain must have the serving role, but the members are %v",
			c.Members)
	}
	if c.Epoch == 0 || c.Epoch >= limit || c.Term > c.Epoch {
		return fault.New(fault.Invalid,
			"invalid chain term %d or epoch %d: the epoch must be positive, below 2^62, and not lower than the term",
			c.Term, c.Epoch)
	}
	return nil
}
