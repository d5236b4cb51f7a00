package base

import "slices"

// Commits reports whether a range could still commit writes if it lost the given replicas. A chain
// needs its entire write path. Raft needs a quorum of voters. In a joint configuration, it needs a
// quorum of both the old and the new voters.
func (d *RangeDescriptor) Commits(gone map[ReplicaID]bool) bool {
	if d.Protocol == ProtocolChain {
		return !slices.ContainsFunc(d.Replicas, func(r ReplicaDescriptor) bool {
			return r.Role.Writes() && gone[r.Replica]
		})
	}
	for _, votes := range [...]func(Role) bool{Role.IsOldVoter, Role.IsNewVoter} {
		all, left := 0, 0
		for _, r := range d.Replicas {
			if votes(r.Role) {
				all++
				if !gone[r.Replica] {
					left++
				}
			}
		}
		if left <= all/2 {
			return false
		}
	}
	return true
}

// Survives reports whether a range could keep working if it lost the given replicas. For Raft, it
// gives the same answer as Commits. For a chain, it assumes that the lost replicas
// will be evicted.
func (d *RangeDescriptor) Survives(gone map[ReplicaID]bool) bool {
	if d.Protocol == ProtocolChain {
		return slices.ContainsFunc(d.Replicas, func(r ReplicaDescriptor) bool {
			return r.Role.Newest() && !gone[r.Replica]
		})
	}
	return d.Commits(gone)
}
