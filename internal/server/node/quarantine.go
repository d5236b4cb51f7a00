package node

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// recoveryCheckTimeout bounds one query about the progress of a repair or a rebuild.
const recoveryCheckTimeout = 5 * time.Second

// dropKeptStates frees the space of the quarantined state stores once no replica is damaged. If the
// repair may need that space, it frees it as soon as the data is known to be safe on other nodes.
func (m *member) dropKeptStates(ctx context.Context) {
	s := &m.node.stores
	request := rand.Uint64()
	var unrepaired []base.RangeDescriptor
	dispensable := func() bool {
		damaged := m.store.Damaged()
		if len(damaged) == 0 {
			return true
		}
		if m.quarantineProblem() != "" {
			unrepaired = m.safeElsewhere(ctx, damaged, request)
		}
		return unrepaired != nil
	}
	if await(ctx, dispensable) {
		if err := s.dir.DropKeptStates(); err != nil {
			s.logger.Warn("cannot delete a quarantined state store", "err", err)
		}
		// The state store shares the old files, and keeps them until it compacts their spans.
		for _, d := range unrepaired {
			m.store.CompactDeleted(d.Span)
		}
	}
}

// safeElsewhere returns the descriptors of the given ranges if each has a quorum of verified
// replicas on other nodes, and nil otherwise. The IDs must be sorted.
func (m *member) safeElsewhere(ctx context.Context, ids []base.RangeID, request uint64) []base.RangeDescriptor {
	ctx, cancel := context.WithTimeout(ctx, recoveryCheckTimeout)
	defer cancel()
	ranges, err := m.router.Ranges(ctx, catalogue.RangesSpan(), 0)
	if err != nil {
		return nil
	}
	ranges = slices.DeleteFunc(ranges, func(d base.RangeDescriptor) bool {
		_, found := slices.BinarySearch(ids, d.Range)
		return !found
	})
	// A range that the catalogue lacks may be the result of a recent split.
	if len(ranges) < len(ids) || m.verifyOtherReplicas(ctx, m.store.Node(), ranges, request) != nil {
		return nil
	}
	return ranges
}

// quarantineProblem describes the problem that the disk has no room for a second copy of the data
// in the quarantined stores. It returns "" if there is room.
func (m *member) quarantineProblem() string {
	kept := m.node.stores.dir.QuarantinedBytes()
	var c allocator.Capacity
	c.DiskTotal, c.DiskFree = m.node.disk()
	if kept == 0 || c.DiskTotal == 0 || c.DiskFree >= kept+c.Reserve() {
		return ""
	}
	return fmt.Sprintf("node %d may lack the space for its replicas, because its quarantined stores hold %d MiB and "+
		"only %d MiB are free; move the directories *.damaged-* from its data directory to another disk",
		m.store.Node(), kept>>20, c.DiskFree>>20)
}
