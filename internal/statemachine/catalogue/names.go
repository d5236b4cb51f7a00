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
	MaxCuts       = 1000 // maximum number of split keys in one request

	MinSplitBytes     = 8 << 20
	DefaultSplitBytes = 96 << 20
	MaxSplitBytes     = 1 << 30
)

// CheckName returns an error if a name is not valid for a keyspace, topic or group. The argument
// `what` says which of these is being named, for the error message.
func CheckName(what, name string) error {
	problem := ""
	switch {
	case name == "":
		problem = "must not be empty"
	case len(name) > MaxNameLength:
		problem = fmt.Sprintf("is too long (%d bytes)", len(name))
		name = name[:32] + "..."
	case !utf8.ValidString(name):
		problem = "is not valid UTF-8"
	case strings.Contains(name, "/"):
		problem = "must not contain a slash"
	case strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }):
		problem = "must not contain unprintable characters"
	default:
		return nil
	}
	return fault.New(fault.Invalid, "%s name %q %s", what, name, problem).
		WithRemedy("use 1 to %d bytes of printable characters without slashes", MaxNameLength)
}

// UnknownKeyspace returns the error for a keyspace that does not exist.
func UnknownKeyspace(name string) *fault.Error {
	return fault.New(fault.NotFound, "keyspace %q does not exist",
		name).WithRemedy("create it: almanac keyspace create %s", fault.ShellQuote(name))
}

// UnknownTopic returns the error for a topic that does not exist.
func UnknownTopic(name string) *fault.Error {
	return fault.New(fault.NotFound, "topic %q does not exist", name).WithRemedy("create it: almanac topic create %s",
		fault.ShellQuote(name))
}

// GroupDeleted returns the error for a group that was deleted after the caller had found it.
func GroupDeleted(name string) *fault.Error {
	return fault.New(fault.NotFound, "group %q was deleted", name).
		WithRemedy("subscribing again creates a new group, which by default repeats all retained events")
}

const (
	// MaxDedupWindowMS is the longest dedup window of a topic: 365 days.
	MaxDedupWindowMS = 365 * 24 * 3600 * 1000
	// maxHorizonMS is the largest value that a topic's scheduling delay limit or retention time can
	// have. Adding it to the current time gives roughly the largest due time that can be
	// represented.
	maxHorizonMS = 1 << 45
)

// CheckLimits returns an error if the limits of a topic are invalid.
func CheckLimits(p *base.TopicPolicy) error {
	if p.DedupWindowMS < base.WhilePending || p.DedupWindowMS > MaxDedupWindowMS {
		return fault.New(fault.Invalid, "the dedup window (%d ms) must be between 0 and 365 days", p.DedupWindowMS).
			WithRemedy("use 0 to allow reuse of a message ID as soon as its event is due")
	}
	if p.MaxHorizonMS < 0 || p.MaxHorizonMS > maxHorizonMS {
		return fault.New(fault.Invalid, "the horizon (maximum scheduling delay) of %d ms must be between 0 and %d ms",
			p.MaxHorizonMS, int64(maxHorizonMS)).
			WithRemedy("use 0 for no limit")
	}
	if p.RetentionMS < 0 || p.RetentionMS > maxHorizonMS {
		return fault.New(fault.Invalid, "the retention of %d ms must be between 0 and %d ms",
			p.RetentionMS, int64(maxHorizonMS)).
			WithRemedy("use 0 to keep events forever")
	}
	if p.RetentionHard && p.RetentionMS == 0 && p.RetentionBytes == 0 {
		return fault.New(fault.Invalid, "retention_hard requires a retention limit, but the topic has none").
			WithRemedy("set retention_ms or retention_bytes too, or unset retention_hard")
	}
	return nil
}
