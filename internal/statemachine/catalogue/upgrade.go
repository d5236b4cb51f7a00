package catalogue

import (
	"bytes"
	"strconv"

	"github.com/almanacdb/almanac/internal/core/base"
)

// prefixUpgrade holds the records of upgrades (K12). Gateways write most of them, because the
// placement service may still run the previous release, which ignores them.
const prefixUpgrade = "upgrade/"

// UpgradeSpan returns the span of all records of upgrades.
func UpgradeSpan() base.Span { return tableSpan(prefixUpgrade) }

// FinalizeAfterKey returns the key of the setting finalize-after. Its value is the setting's text.
func FinalizeAfterKey() []byte { return systemKey(prefixUpgrade + "finalize-after") }

// NodeUpgradedKey returns the key that the placement service writes whenever a node joins, or a
// node that may have run an earlier release is upgraded or removed. Only its revision matters.
func NodeUpgradedKey() []byte { return systemKey(prefixUpgrade + "node-upgraded") }

// ConvertingKey returns the key whose existence shows that the finalization of the given feature
// level has begun, so that nodes may have converted their data directories.
func ConvertingKey(level uint32) []byte { return stageKey("converting/", level) }

// ConvertedKey returns the key whose existence shows that no node can run an earlier release any
// more, so that the cluster may rise to the given feature level.
func ConvertedKey(level uint32) []byte { return stageKey("converted/", level) }

func stageKey(stage string, level uint32) []byte {
	return systemKey(prefixUpgrade + stage + strconv.FormatUint(uint64(level), 10))
}

// Upgrade is what the catalogue records about the upgrade to one feature level.
type Upgrade struct {
	Level         uint32
	FinalizeAfter string         // empty unless a user has changed the setting
	NodeUpgraded  base.Timestamp // 0 if the key does not exist
	Converting    bool
}

// Add takes a record of UpgradeSpan into account.
func (u *Upgrade) Add(key, value []byte, revision base.Timestamp) {
	switch {
	case bytes.Equal(key, FinalizeAfterKey()):
		u.FinalizeAfter = string(value)
	case bytes.Equal(key, NodeUpgradedKey()):
		u.NodeUpgraded = revision
	case bytes.Equal(key, ConvertingKey(u.Level)), bytes.Equal(key, ConvertedKey(u.Level)):
		u.Converting = true
	}
}
