package upgrade

import (
	"cmp"
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// DelaySetting is the name of the cluster setting that delays automatic finalization. Unlike the
// other settings, it bypasses the placement service, which may run a release that would reject it.
const DelaySetting = "finalize-after"

const (
	defaultDelay  = 24 * time.Hour
	minDelay      = 10 * time.Second
	delayOff      = "off"
	allowedDelays = "off, or a duration of at least 10s"
)

// parseDelay returns the delay that a value of DelaySetting specifies, or 0 if it is off. An empty
// value means the default.
func parseDelay(value string) (time.Duration, bool) {
	d, err := time.ParseDuration(cmp.Or(value, defaultDelay.String()))
	if err != nil || d < minDelay {
		return 0, value == delayOff
	}
	return d, true
}

func settingOf(value string) allocator.Setting {
	if d, _ := parseDelay(value); d > 0 {
		value = d.String()
	}
	return allocator.Setting{
		Name: DelaySetting, Value: value, Default: defaultDelay.String(),
		Meaning: "how long after its last node was upgraded the cluster finalizes the upgrade: " + allowedDelays,
	}
}

// DefaultDelay returns the setting DelaySetting of a cluster that has never changed it.
func DefaultDelay() allocator.Setting { return settingOf("") }

// Delay returns the setting DelaySetting.
func (u *Upgrades) Delay(ctx context.Context) (allocator.Setting, error) {
	reply, err := u.opts.Router.Read(ctx,
		wire.ReadRequest{Reads: []wire.Read{{Span: base.PointSpan(catalogue.FinalizeAfterKey())}}})
	if err != nil {
		return allocator.Setting{}, err
	}
	return settingOf(recordOf(reply.Results[0].KVs).FinalizeAfter), nil
}

// SetDelay changes the setting DelaySetting, and returns it.
func (u *Upgrades) SetDelay(ctx context.Context, value string) (allocator.Setting, error) {
	if _, ok := parseDelay(value); !ok || value == "" {
		return allocator.Setting{}, fault.New(fault.Invalid, "setting %s cannot be %q", DelaySetting, value).
			WithRemedy("use %s; to finalize now, run `almanac cluster finalize`", allowedDelays)
	}
	return settingOf(value), u.put(ctx, catalogue.FinalizeAfterKey(), value)
}
