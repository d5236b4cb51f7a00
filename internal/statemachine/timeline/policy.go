package timeline

import (
	"cmp"
	"encoding/binary"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Mode says which events of a partition members of a group may have at the same time. On disk;
// never renumber.
type Mode uint8

// Modes.
const (
	Shared  Mode = 1 // all
	Ordered Mode = 2 // one of each ordering key, in their order; and all that have no key
)

// String returns the mode as the command line names it.
func (m Mode) String() string {
	switch m {
	case Shared:
		return "shared"
	case Ordered:
		return "ordered"
	}
	return fmt.Sprintf("unknown (%d)", m)
}

// Policy says how a group gets events, and how it treats those that are not acked. In requests a
// zero field means the default.
type Policy struct {
	Version       uint64 // rises with each change; 0 for the first policy of a group
	Mode          Mode   // default Shared
	AckDeadlineMS int64  // time to ack an event after the application took it; default 30 s
	MaxAttempts   uint32 // nacks and missed deadlines before an event is dead; default 5
	MaxDeliveries uint32 // deliveries before an event is dead, whatever became of them; default 20
	BackoffMS     int64  // pause after the first failure, doubled after each further one; default 1 s
	BackoffMaxMS  int64  // the longest such pause; default 5 min
	Window        uint32 // most acked events above the cursor; default 10,000
	RetryLimit    uint32 // most events in the retry list of a partition; default 10,000
	Paused        bool   // nothing new is handed out

	DeadRetentionMS int64 // how long dead letters are kept; 0: until they are purged
}

// Limits of a policy.
const (
	maxWindow        = 1_000_000
	maxPauseMS       = 365 * 24 * 3600 * 1000
	minAckDeadline   = 100
	maxAckDeadline   = 24 * 3600 * 1000
	maxAttemptsLimit = 1_000_000

	maxDeadRetention = 100 * 365 * 24 * 3600 * 1000
	defaultWindow    = 10_000
	defaultDeadline  = 30_000
)

// WithDefaults returns the policy with the default in each zero field.
func (p Policy) WithDefaults() Policy {
	p.Mode = cmp.Or(p.Mode, Shared)
	p.AckDeadlineMS = cmp.Or(p.AckDeadlineMS, defaultDeadline)
	p.MaxAttempts = cmp.Or(p.MaxAttempts, 5)
	p.MaxDeliveries = cmp.Or(p.MaxDeliveries, 20)
	p.BackoffMS = cmp.Or(p.BackoffMS, 1000)
	p.BackoffMaxMS = cmp.Or(p.BackoffMaxMS, max(300_000, p.BackoffMS))
	p.Window = cmp.Or(p.Window, defaultWindow)
	p.RetryLimit = cmp.Or(p.RetryLimit, defaultWindow)
	return p
}

// Check returns an Invalid fault if a field is out of its limits.
func (p Policy) Check() error {
	p = p.WithDefaults()
	if p.Mode > Ordered {
		return fault.New(fault.Invalid, "the mode of a group is %v", p.Mode).WithRemedy("use shared or ordered")
	}
	for _, f := range p.limits() {
		if f.value < f.low || f.value > f.up {
			return fault.New(fault.Invalid, "%s is %d, but must be between %d and %d", f.name, f.value, f.low, f.up)
		}
	}
	return nil
}

// limits are the fields of a policy that are numbers, with their names.
func (p *Policy) limits() []limit {
	return []limit{
		{"the ack deadline in ms", p.AckDeadlineMS, minAckDeadline, maxAckDeadline},
		{"max attempts", int64(p.MaxAttempts), 1, maxAttemptsLimit},
		{"max deliveries", int64(p.MaxDeliveries), 1, maxAttemptsLimit},
		{"the backoff in ms", p.BackoffMS, 1, maxPauseMS},
		{"the longest backoff in ms", p.BackoffMaxMS, p.BackoffMS, maxPauseMS},
		{"the window", int64(p.Window), 1, maxWindow},
		{"the retry limit", int64(p.RetryLimit), 1, maxWindow},
		{"the retention of dead letters in ms", p.DeadRetentionMS, 0, maxDeadRetention},
	}
}

type limit struct {
	name           string
	value, low, up int64
}

// Differs returns an Invalid fault if a group has another policy than p asks for in its fields that
// are not zero.
func (p Policy) Differs(has *Policy) error {
	if p.Mode != 0 && p.Mode != has.Mode {
		return fault.New(fault.Invalid, "the group is %v, not %v", has.Mode, p.Mode).
			WithRemedy("leave it out, or change the group with `almanac group alter`")
	}
	theirs := has.limits()
	for i, f := range p.limits() {
		if f.value != 0 && f.value != theirs[i].value {
			return fault.New(fault.Invalid, "%s of the group is %d, not %d", f.name, theirs[i].value, f.value).
				WithRemedy("leave it out, or change the group with `almanac group alter`")
		}
	}
	return nil
}

// backoff returns the pause after the n-th failure of an event, in ms. It varies by a fifth, so
// that events that failed together do not all come back together.
func (p *Policy) backoff(pos base.Position, n uint32) int64 {
	pause := p.BackoffMS
	for ; n > 1 && pause < p.BackoffMaxMS; n-- {
		pause *= 2
	}
	pause = min(pause, p.BackoffMaxMS)
	// A step of splitmix64 spreads neighbouring events.
	h := pos.Seq + uint64(n)*0x9e3779b97f4a7c15
	h = (h ^ h>>30) * 0xbf58476d1ce4e5b9
	h ^= h >> 27
	return max(1, pause*(800+int64(h%401))/1000)
}

// AppendPolicy appends a policy, as it stands in records and messages.
func AppendPolicy(b []byte, p *Policy) []byte {
	b = binary.AppendVarint(append(binary.AppendUvarint(b, p.Version), byte(p.Mode)), p.AckDeadlineMS)
	b = codec.AppendNumbers(b, uint64(p.MaxAttempts), uint64(p.MaxDeliveries))
	b = binary.AppendVarint(binary.AppendVarint(b, p.BackoffMS), p.BackoffMaxMS)
	b = codec.AppendBool(codec.AppendNumbers(b, uint64(p.Window), uint64(p.RetryLimit)), p.Paused)
	return binary.AppendVarint(b, p.DeadRetentionMS)
}

// ReadPolicy reads a policy.
func ReadPolicy(r *codec.Reader) Policy {
	return Policy{
		Version:         r.Uvarint(),
		Mode:            Mode(r.Byte()),
		AckDeadlineMS:   r.Varint(),
		MaxAttempts:     r.Uint32(),
		MaxDeliveries:   r.Uint32(),
		BackoffMS:       r.Varint(),
		BackoffMaxMS:    r.Varint(),
		Window:          r.Uint32(),
		RetryLimit:      r.Uint32(),
		Paused:          r.Bool(),
		DeadRetentionMS: r.Varint(),
	}
}
