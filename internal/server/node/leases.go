package node

import (
	"strconv"
	"strings"
)

// Leases selects the ranges that serve linearizable reads under a lease. A lease saves a round of
// messages, but depends on the node's clock: if a hypervisor stops that clock, the node cannot tell
// that its lease has expired. Nodes of one cluster may differ, because every node keeps the
// promises on which the leases of the others rest.
type Leases uint8

const (
	// LeasesForChains is the default. Raft ranges and the oracle confirm their leadership with a
	// quorum.
	LeasesForChains Leases = iota
	// LeasesForAll also lets Raft leaders and the oracle use their leases.
	LeasesForAll
	// LeasesForNone makes no assumption about clocks, so even reads of bounded staleness contact
	// other replicas.
	LeasesForNone
)

// ParseLeases parses a value of --leases: "chains", or a boolean.
func ParseLeases(text string) (Leases, error) {
	if strings.EqualFold(text, "chains") {
		return LeasesForChains, nil
	}
	all, err := strconv.ParseBool(text)
	if all {
		return LeasesForAll, nil
	}
	return LeasesForNone, err
}
