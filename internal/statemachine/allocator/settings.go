package allocator

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Settings are what users can change for the whole cluster.
type Settings struct {
	DownAfter time.Duration // how long a node may be silent before others take over its replicas
	Split     uint64        // size above which topics' ranges split by themselves, in bytes; 0: never
	Still     bool          // replicas and leaders do not move to spread load
	Arrivals  int           // new replicas that a node gets at a time; each needs a snapshot
	Snapshots uint64        // bytes of snapshots that a node may send, and receive, in a second
}

// Setting is one of the Settings, in words.
type Setting struct {
	Name    string
	Value   string
	Default string
	Meaning string
}

// MinDownAfter is more than a restart takes, and than placement needs to hear of all nodes.
const MinDownAfter = 10 * time.Second

var settings = []struct {
	name, meaning, allowed string
	show                   func(Settings) string
	set                    func(*Settings, string) bool
}{
	{"balance", "whether replicas and leaders move to spread load", "on or off",
		func(s Settings) string { return map[bool]string{false: "on", true: "off"}[s.Still] },
		func(s *Settings, v string) bool { s.Still = v == "off"; return v == "on" || v == "off" }},
	{"down-after", "how long a node may be silent before others take over its replicas",
		"a duration of at least " + MinDownAfter.String(),
		func(s Settings) string { return s.DownAfter.String() },
		func(s *Settings, v string) (ok bool) {
			d, err := time.ParseDuration(v)
			s.DownAfter = d
			return err == nil && d >= MinDownAfter
		}},
	{"moves-per-node", "how many new replicas a node gets at a time", "a number from 1 to 100",
		func(s Settings) string { return strconv.Itoa(s.Arrivals) },
		func(s *Settings, v string) (ok bool) {
			n, err := strconv.Atoi(v)
			s.Arrivals = n
			return err == nil && n >= 1 && n <= 100
		}},
	{"snapshot-rate", "how much of new replicas a node sends, and receives, in MiB a second",
		"a number from 1 to 10000",
		func(s Settings) string { return strconv.FormatUint(s.Snapshots>>20, 10) },
		func(s *Settings, v string) (ok bool) {
			n, err := strconv.ParseUint(v, 10, 32)
			s.Snapshots = n << 20
			return err == nil && n >= 1 && n <= 10_000
		}},
	{"split-size", "size above which ranges of topics split by themselves, in MiB",
		"0 for never, or a number from 8 to 1024",
		func(s Settings) string { return strconv.FormatUint(s.Split>>20, 10) },
		func(s *Settings, v string) (ok bool) {
			n, err := strconv.ParseUint(v, 10, 32)
			s.Split = n << 20
			return err == nil && (n == 0 || n >= 8 && n <= 1024)
		}},
}

// Set changes a setting, or says why it cannot have the value.
func (s *Settings) Set(name, value string) error {
	var names []string
	for _, x := range settings {
		if names = append(names, x.name); x.name != name {
			continue
		}
		changed := *s
		if !x.set(&changed, value) {
			return fault.New(fault.Invalid, "setting %s cannot be %q", name, value).WithRemedy("use %s", x.allowed)
		}
		*s = changed
		return nil
	}
	return fault.New(fault.NotFound, "there is no setting %q", name).WithRemedy("there are %s",
		strings.Join(names, ", "))
}

// List returns all settings, with the values that they have unless a user changes them.
func (s Settings) List(defaults Settings) []Setting {
	list := make([]Setting, len(settings))
	for i, x := range settings {
		list[i] = Setting{x.name, x.show(s), x.show(defaults), fmt.Sprintf("%s: %s", x.meaning, x.allowed)}
	}
	return slices.Clip(list)
}
