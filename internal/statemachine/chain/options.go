package chain

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Options say which replica a machine is for, where it left off and how it behaves.
type Options struct {
	replication.Start

	MaxMessageBytes     int // entries in one message, or read at once to be applied; 0 means 1 MiB
	MaxInflightMessages int // messages on their way to one neighbour; 0 means 256
	MaxInflightBytes    int // the same in bytes; 0 means 16 MiB
	MaxUncommittedBytes int // entries that the head takes before they are committed; 0 means 64 MiB
}

const limit = replication.Limit

// Validate fills in defaults and refuses options that can't work.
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
			return o.invalid("a limit is negative")
		}
	}
	switch {
	case o.Range == 0:
		return o.invalid("no range")
	case !validReplica(o.Replica):
		return o.invalid("replica id %d is out of bounds", o.Replica)
	case o.Log == nil || o.Lease == nil:
		return o.invalid("no log or no lease")
	case o.Tick <= 0:
		return o.invalid("tick %v is not positive", o.Tick)
	}
	if len(o.Config.Members) > 0 { // else the replica awaits a snapshot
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

// checkConfiguration refuses what cannot be a chain: a replica that is named twice or has no role
// in chains, a head that does not serve, a term of the future.
func checkConfiguration(c *replication.Configuration) *fault.Error {
	var head base.Role
	for i, r := range c.Members {
		known := slices.ContainsFunc(c.Members[:i], func(o base.ReplicaDescriptor) bool {
			return o.Replica == r.Replica
		})
		if known || !validReplica(r.Replica) || !base.ProtocolChain.Has(r.Role) {
			return fault.New(fault.Invalid, "a chain with members %v", c.Members)
		}
		if head == 0 && r.Role.Writes() {
			head = r.Role
		}
	}
	if head != base.RoleServing {
		return fault.New(fault.Invalid, "a chain whose head does not serve: %v", c.Members)
	}
	if c.Epoch == 0 || c.Epoch >= limit || c.Term > c.Epoch {
		return fault.New(fault.Invalid, "a chain in term %d at epoch %d", c.Term, c.Epoch)
	}
	return nil
}
