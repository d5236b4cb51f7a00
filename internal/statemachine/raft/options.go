package raft

import (
	"log/slog"
	"math"
	"slices"
	"time"

	etcdraft "go.etcd.io/raft/v3"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/entrycache"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Options holds a replica's identity, persisted state and limits.
//
// After a restart, a replica neither votes nor campaigns for voteLeaseDuration, counted from the
// start of the process. The reason is that it might have granted a vote lease before the restart.
// Such a lease is a promise not to help elect another leader. A range's only voter does not wait.
type Options struct {
	replication.Start

	// LeaderLease lets the leader confirm its leadership by its lease, and so by its clock, instead
	// of a quorum round. A follower grants vote leases either way.
	LeaderLease bool

	HeartbeatTicks int              // ticks between a leader's heartbeats; 0 means 3
	Cache          entrycache.Share // memory budget shared by the entry caches of all ranges; nil means unlimited
	CacheBytes     int              // limit on this range's entry cache; 0 means 1 MiB

	MaxMessageBytes     int // maximum size of the entries in one message or one Ready; 0 means 1 MiB
	MaxInflightMessages int // limit on unacknowledged appends to one follower; 0 means 256
	MaxInflightBytes    int // limit on unacknowledged bytes to one follower; 0 means 16 MiB

	Logger *slog.Logger // nil disables logging
}

const limit = replication.Limit

// Validate fills in defaults and returns an error if the options are invalid.
func (o *Options) Validate() error {
	for _, d := range []struct {
		field *int
		value int
	}{
		{&o.HeartbeatTicks, 3},
		{&o.CacheBytes, 1 << 20},
		{&o.MaxMessageBytes, 1 << 20},
		{&o.MaxInflightMessages, 256},
		{&o.MaxInflightBytes, 16 << 20},
	} {
		if *d.field == 0 {
			*d.field = d.value
		}
		if *d.field < 0 {
			return o.invalid("tick counts and size limits must not be negative, got %d", *d.field)
		}
	}
	switch {
	case o.Range == 0:
		return o.invalid("the Range option must be set")
	case !validReplica(o.Replica):
		return o.invalid("replica ID %d is zero or too large", o.Replica)
	case o.Log == nil:
		return o.invalid("the Log option must be set")
	case o.Tick <= 0:
		return o.invalid("Tick must be positive, got %v", o.Tick)
	case o.HeartbeatTicks < 1 || o.ElectionTicks <= o.HeartbeatTicks || o.ElectionTicks < 3:
		return o.invalid("ElectionTicks (%d) must be at least 3 and greater than HeartbeatTicks (%d)",
			o.ElectionTicks, o.HeartbeatTicks)
	case o.ElectionTicks > math.MaxInt32 || o.Tick > time.Hour:
		return o.invalid("an election timeout of %d ticks of %v is too long", o.ElectionTicks, o.Tick)
	case o.MaxInflightBytes < o.MaxMessageBytes:
		return o.invalid("MaxInflightBytes must be at least MaxMessageBytes")
	}
	if err := checkConfiguration(o.Config); err != nil {
		return err.OnRange(o.Range)
	}
	if err := o.CheckLog(base.ProtocolRaft); err != nil {
		return err
	}
	if _, ok := decodeVote(o.HardState.Body, o.Replica); !ok {
		return o.Corrupt(base.ProtocolRaft, "the replica's persisted vote does not parse")
	}
	return nil
}

func (o *Options) invalid(format string, args ...any) error {
	return fault.New(fault.Invalid, "raft options: "+format, args...).OnRange(o.Range)
}

func validReplica(id base.ReplicaID) bool {
	return uint64(id) != etcdraft.None && uint64(id) < limit
}

// checkConfiguration returns an error if a configuration has an invalid replica, a duplicate
// replica, or no voters. An empty configuration is valid, because a replica has no configuration
// while it waits for a snapshot.
func checkConfiguration(c replication.Configuration) *fault.Error {
	voters := 0
	for i, member := range c.Members {
		known := slices.ContainsFunc(c.Members[:i], func(m base.ReplicaDescriptor) bool {
			return m.Replica == member.Replica
		})
		if known || !validReplica(member.Replica) || member.Role == 0 || member.Role > base.RoleDemoting {
			return fault.New(fault.Invalid,
				"Raft members %v contain a duplicate replica, an invalid ID or an invalid role", c.Members)
		}
		if member.Role.IsNewVoter() {
			voters++
		}
	}
	if voters == 0 && len(c.Members) > 0 {
		return fault.New(fault.Invalid, "a Raft configuration must have a voter, but the members are %v", c.Members)
	}
	return nil
}
