package placement

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A setting takes effect immediately and persists in later terms.
func TestSettingsPersistAcrossTerms(t *testing.T) {
	p := lead(t)
	if _, err := p.do(&wire.PlacementRequest{Set: &catalogue.Setting{Name: "down-after", Value: "1s"}}); fault.KindOf(
		err) != fault.Invalid {
		t.Errorf("a bad value: %v", err)
	}
	r, err := p.do(&wire.PlacementRequest{Set: &catalogue.Setting{Name: "down-after", Value: "1h"}})
	if err != nil || len(r.Settings) == 0 {
		t.Fatalf("%+v, %v", r, err)
	}
	holds := func() bool { return p.term != nil && p.term.ready && p.term.view.DownAfter == time.Hour }
	if !in(p, holds) {
		t.Error("the setting does not hold at once")
	}
	in(p, func() bool { p.term.end(notReady()); return true })
	poll.True(t, "the setting in a later term", func() bool { return in(p, holds) })
	r, err = p.do(&wire.PlacementRequest{Settings: true})
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range r.Settings {
		if s.Name == "down-after" && s.Value == "1h0m0s" && s.Default == "5m0s" {
			return
		}
	}
	t.Errorf("the new value is missing from %+v", r.Settings)
}
