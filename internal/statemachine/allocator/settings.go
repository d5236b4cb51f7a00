package allocator

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Settings holds the cluster-wide settings that users can change.
type Settings struct {
	DownAfter   time.Duration // how long a node may be unreachable before its replicas are replaced
	Split       uint64        // topic ranges split automatically above this size in bytes; 0 means never
	NoRebalance bool          // rebalancing of replicas and leaders is disabled
	Arrivals    int           // maximum number of new replicas for which a node receives snapshots at the same time
	Snapshots   uint64        // snapshot rate limit in bytes per second, for each node and in each direction
	SplitLoad   uint64        // ranges of keyspaces split above this many operations per second; 0 means never
	MergeAfter  time.Duration // how long two ranges must be small and quiet before they merge; 0 means never
	// CronosPartitions is the number of partitions of the topics that CronosDB's API creates.
	CronosPartitions int
	CronosBatches    bool // a delivery of CronosDB's API may have several events
}

// These are the names of Settings.CronosPartitions and Settings.CronosBatches.
const (
	CronosPartitionsSetting = "cronos-partitions"
	CronosBatchesSetting    = "cronos-send-batches"
)

// Setting describes one of the Settings for display to users.
type Setting struct {
	Name    string
	Value   string
	Default string
	Meaning string
}

// MinDownAfter is the lowest allowed value of DownAfter. It leaves enough time for a node to
// restart, and for the placement service to receive reports from all nodes.
const MinDownAfter = 10 * time.Second

var settings = []struct {
	name, meaning, allowed string
	show                   func(Settings) string
	set                    func(*Settings, string) bool
}{
	{"balance", "whether replicas and leaders are rebalanced to spread load", "on or off",
		func(s Settings) string { return map[bool]string{false: "on", true: "off"}[s.NoRebalance] },
		func(s *Settings, v string) bool { s.NoRebalance = v == "off"; return v == "on" || v == "off" }},
	{CronosPartitionsSetting, "how many partitions CronosDB's API lists, and gives a topic that it creates",
		"a number from 1 to " + strconv.Itoa(catalogue.MaxPartitions),
		func(s Settings) string { return strconv.Itoa(s.CronosPartitions) },
		func(s *Settings, v string) (ok bool) {
			n, err := strconv.Atoi(v)
			s.CronosPartitions = n
			return err == nil && n >= 1 && n <= catalogue.MaxPartitions
		}},
	{CronosBatchesSetting, "whether CronosDB's API packs ready events into the field batch of a delivery", "on or off",
		func(s Settings) string { return map[bool]string{false: "off", true: "on"}[s.CronosBatches] },
		func(s *Settings, v string) bool { s.CronosBatches = v == "on"; return v == "on" || v == "off" }},
	{"down-after", "how long a node may be unreachable before its replicas are replaced",
		"a duration of at least " + MinDownAfter.String(),
		func(s Settings) string { return s.DownAfter.String() },
		func(s *Settings, v string) (ok bool) {
			d, err := time.ParseDuration(v)
			s.DownAfter = d
			return err == nil && d >= MinDownAfter
		}},
	{"merge-after", "how long two adjacent ranges must be small and quiet before they merge",
		"0 for never, or a duration of at least 10s",
		func(s Settings) string { return s.MergeAfter.String() },
		func(s *Settings, v string) (ok bool) {
			d, err := time.ParseDuration(v)
			s.MergeAfter = d
			return err == nil && (d == 0 || d >= 10*time.Second)
		}},
	{"moves-per-node", "how many new replicas a node receives at a time", "a number from 1 to 100",
		func(s Settings) string { return strconv.Itoa(s.Arrivals) },
		func(s *Settings, v string) (ok bool) {
			n, err := strconv.Atoi(v)
			s.Arrivals = n
			return err == nil && n >= 1 && n <= 100
		}},
	{"snapshot-rate", "maximum rate at which a node sends, and receives, replica snapshots, in MiB/s",
		"a number from 1 to 10000",
		func(s Settings) string { return strconv.FormatUint(s.Snapshots>>20, 10) },
		func(s *Settings, v string) (ok bool) {
			n, err := strconv.ParseUint(v, 10, 32)
			s.Snapshots = n << 20
			return err == nil && n >= 1 && n <= 10_000
		}},
	{"split-load", "load above which ranges of keyspaces split automatically, in operations per second",
		"0 for never, which also keeps topics from growing with the cluster, or a number from 100 to 1000000000",
		func(s Settings) string { return strconv.FormatUint(s.SplitLoad, 10) },
		func(s *Settings, v string) (ok bool) {
			n, err := strconv.ParseUint(v, 10, 64)
			s.SplitLoad = n
			inRange := n >= 100 && n <= 1e9
			return err == nil && (n == 0 || inRange)
		}},
	{"split-size", "size above which ranges of topics split automatically, in MiB",
		"0 for never, or a number from 8 to 1024",
		func(s Settings) string { return strconv.FormatUint(s.Split>>20, 10) },
		func(s *Settings, v string) (ok bool) {
			n, err := strconv.ParseUint(v, 10, 32)
			s.Split = n << 20
			inRange := n >= 8 && n <= 1024
			return err == nil && (n == 0 || inRange)
		}},
}

// Set changes a setting. It returns an error if the name is unknown or the value is invalid.
func (s *Settings) Set(name, value string) error {
	var names []string
	for _, x := range settings {
		names = append(names, x.name)
		if x.name != name {
			continue
		}
		changed := *s
		if !x.set(&changed, value) {
			return fault.New(fault.Invalid, "setting %s cannot be %q", name, value).WithRemedy("use %s", x.allowed)
		}
		*s = changed
		return nil
	}
	return fault.New(fault.NotFound, "there is no setting %q", name).WithRemedy("use one of %s",
		strings.Join(names, ", "))
}

// List returns all settings with their current and default values.
func (s Settings) List(defaults Settings) []Setting {
	list := make([]Setting, len(settings))
	for i, x := range settings {
		list[i] = Setting{x.name, x.show(s), x.show(defaults), fmt.Sprintf("%s: %s", x.meaning, x.allowed)}
	}
	return slices.Clip(list)
}
