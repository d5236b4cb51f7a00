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

// Options say which replica a machine is for, where it left off and how it behaves.
//
// A restarted replica may have promised or voted in its earlier life: it gives no vote and does
// not campaign for one lease from the start of the process on, unless it is the sole voter.
type Options struct {
	replication.Start

	HeartbeatTicks int              // ticks between a leader's heartbeats; 0 means 3
	Cache          entrycache.Share // memory for the recent entries of all ranges; nil: no limit
	CacheBytes     int              // recent entries of this range kept in memory; 0 means 1 MiB

	MaxMessageBytes     int // entries in one message or one Ready; 0 means 1 MiB
	MaxInflightMessages int // appends on their way to one follower; 0 means 256
	MaxInflightBytes    int // the same in bytes; 0 means 16 MiB

	Logger *slog.Logger // nil means silence
}

const limit = replication.Limit

// Validate fills in defaults and refuses options that can't work.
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
			return o.invalid("a limit is negative")
		}
	}
	switch {
	case o.Range == 0:
		return o.invalid("no range")
	case !validReplica(o.Replica):
		return o.invalid("replica id %d is out of bounds", o.Replica)
	case o.Log == nil:
		return o.invalid("no log")
	case o.Tick <= 0:
		return o.invalid("tick %v is not positive", o.Tick)
	case o.HeartbeatTicks < 1 || o.ElectionTicks <= o.HeartbeatTicks || o.ElectionTicks < 3:
		return o.invalid("election timeout of %d ticks with a heartbeat every %d", o.ElectionTicks, o.HeartbeatTicks)
	case o.ElectionTicks > math.MaxInt32 || o.Tick > time.Hour:
		return o.invalid("election timeout of %d ticks of %v", o.ElectionTicks, o.Tick)
	case o.MaxInflightBytes < o.MaxMessageBytes:
		return o.invalid("inflight bytes below the size of a message")
	}
	if err := checkConfiguration(o.Config); err != nil {
		return err.OnRange(o.Range)
	}
	if err := o.CheckLog(base.ProtocolRaft); err != nil {
		return err
	}
	if _, ok := decodeVote(o.HardState.Body, o.Replica); !ok {
		return o.Corrupt(base.ProtocolRaft, "the vote does not parse")
	}
	return nil
}

func (o *Options) invalid(format string, args ...any) error {
	return fault.New(fault.Invalid, "raft options: "+format, args...).OnRange(o.Range)
}

func validReplica(id base.ReplicaID) bool {
	return uint64(id) != etcdraft.None && uint64(id) < limit
}

// checkConfiguration refuses a configuration that names an impossible replica, names one twice, or
// has no voters. An empty configuration is valid: it belongs to a replica that awaits a snapshot.
func checkConfiguration(c replication.Configuration) *fault.Error {
	voters := 0
	for i, member := range c.Members {
		known := slices.ContainsFunc(c.Members[:i], func(m base.ReplicaDescriptor) bool {
			return m.Replica == member.Replica
		})
		if known || !validReplica(member.Replica) || member.Role == 0 || member.Role > base.RoleDemoting {
			return fault.New(fault.Invalid, "configuration with members %v", c.Members)
		}
		if member.Role.Stays() {
			voters++
		}
	}
	if voters == 0 && len(c.Members) > 0 {
		return fault.New(fault.Invalid, "configuration without a voter: %v", c.Members)
	}
	return nil
}
