package machinetest

import (
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/chain"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

func TestRaft(t *testing.T) {
	Run(t, Protocol{Role: base.RoleVoter, New: func(s replication.Start) (replica.Machine, error) {
		return raft.New(raft.Options{Start: s})
	}})
}

func TestChain(t *testing.T) {
	Run(t, Protocol{Role: base.RoleServing, New: func(s replication.Start) (replica.Machine, error) {
		s.Lease = func() (_, _ clock.Mono) { return 0, 0 }
		return chain.New(chain.Options{Start: s})
	}})
}
