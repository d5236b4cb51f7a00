package catalogue

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Limits on topics and keyspaces.
const (
	MaxPartitions = 4096
	MaxNameLength = 255
	MaxKeyspaces  = 1000
	MaxCuts       = 1000 // where ranges of a keyspace start, in one request

	MinSplitBytes     = 8 << 20
	DefaultSplitBytes = 96 << 20
	MaxSplitBytes     = 1 << 30
)

// CheckName says whether a keyspace, topic or group may bear the name.
func CheckName(what, name string) error {
	problem := ""
	switch {
	case name == "":
		problem = "is empty"
	case len(name) > MaxNameLength:
		problem = fmt.Sprintf("has %d bytes", len(name))
		name = name[:32] + "..."
	case !utf8.ValidString(name):
		problem = "is not valid UTF-8"
	case strings.Contains(name, "/"):
		problem = "contains a slash"
	case strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }):
		problem = "contains what can't be printed"
	default:
		return nil
	}
	return fault.New(fault.Invalid, "%s name %q %s", what, name, problem).
		WithRemedy("use 1 to %d bytes of printable characters without slashes", MaxNameLength)
}

// UnknownKeyspace is the error of a keyspace that does not exist.
func UnknownKeyspace(name string) *fault.Error {
	return fault.New(fault.NotFound, "keyspace %q does not exist",
		name).WithRemedy("create it: almanac keyspace create %s", fault.Word(name))
}

// UnknownTopic is the error of a topic that does not exist.
func UnknownTopic(name string) *fault.Error {
	return fault.New(fault.NotFound, "topic %q does not exist", name).WithRemedy("create it: almanac topic create %s",
		fault.Word(name))
}

const (
	// MaxDedupWindowMS is the longest dedup window of a topic: 365 days.
	MaxDedupWindowMS = 365 * 24 * 3600 * 1000
	// maxHorizonMS is about the time until the last due time.
	maxHorizonMS = 1 << 45
)

// CheckLimits refuses limits that no topic can have.
func CheckLimits(p *base.TopicPolicy) error {
	if p.DedupWindowMS < base.WhilePending || p.DedupWindowMS > MaxDedupWindowMS {
		return fault.New(fault.Invalid, "a dedup window of %d ms is not between 0 and 365 days", p.DedupWindowMS).
			WithRemedy("use 0 if an id should be free once its event is due")
	}
	if p.MaxHorizonMS < 0 || p.MaxHorizonMS > maxHorizonMS {
		return fault.New(fault.Invalid, "a horizon of %d ms is not between 0 and %d",
			p.MaxHorizonMS, int64(maxHorizonMS)).
			WithRemedy("use 0 for no limit")
	}
	if p.RetentionMS < 0 || p.RetentionMS > maxHorizonMS {
		return fault.New(fault.Invalid, "a retention of %d ms is not between 0 and %d",
			p.RetentionMS, int64(maxHorizonMS)).
			WithRemedy("use 0 to keep events for ever")
	}
	if p.RetentionHard && p.RetentionMS == 0 && p.RetentionBytes == 0 {
		return fault.New(fault.Invalid, "retention_hard is set, but events are kept for ever").
			WithRemedy("set retention_ms or retention_bytes too, or unset retention_hard")
	}
	return nil
}
