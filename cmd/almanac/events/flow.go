package events

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// countFlag is the value of a flag that limits the events in flight.
type countFlag uint32

func (f *countFlag) Type() string   { return "count" }
func (f *countFlag) String() string { return strconv.FormatUint(uint64(*f), 10) }

func (f *countFlag) Set(s string) error {
	n, err := strconv.ParseUint(s, 10, 32)
	if err != nil {
		return errors.New("use a whole number such as 20, or 0 for no limit")
	}
	*f = countFlag(n)
	return nil
}

// rateFlag is the value of a flag that limits a rate, in events per second.
type rateFlag float64

// rateUnits lists the suffixes of a rate, with their lengths in seconds.
var rateUnits = []struct {
	suffix  string
	seconds float64
}{{"/s", 1}, {"/m", 60}, {"/h", 3600}, {"/d", 24 * 3600}}

func (f *rateFlag) Type() string { return "rate" }

// String uses the shortest unit in which the rate is a whole number, if there is one.
func (f *rateFlag) String() string {
	if *f == 0 {
		return "0"
	}
	for _, u := range rateUnits {
		if n := float64(*f) * u.seconds; math.Abs(n-math.Round(n)) < n*1e-12 {
			return strconv.FormatFloat(n, 'f', 0, 64) + u.suffix
		}
	}
	return strconv.FormatFloat(float64(*f), 'f', -1, 64) + "/s"
}

func (f *rateFlag) Set(s string) error {
	seconds := 1.0
	for _, u := range rateUnits {
		if count, ok := strings.CutSuffix(s, u.suffix); ok {
			s, seconds = count, u.seconds
			break
		}
	}
	n, err := strconv.ParseFloat(s, 64)
	if err != nil || strings.Trim(s, "0123456789.") != "" {
		return errors.New("use a rate such as 100 (per second), 30/m, 10/h or 1/d, or 0 for no limit")
	}
	*f = rateFlag(n / seconds)
	return nil
}

// flowLimitsText describes the flow limits of a policy. It returns "" if there are none.
func flowLimitsText(p *almanacv1.GroupPolicy) string {
	var limits []string
	if rate := rateFlag(p.GetRateEvents()); rate != 0 {
		limits = append(limits, rate.String())
	}
	if n := p.GetMaxInFlight(); n != 0 {
		limits = append(limits, fmt.Sprintf("%d in flight", n))
	}
	if n := p.GetKeyInFlight(); n != 0 {
		limits = append(limits, fmt.Sprintf("%d per key", n))
	}
	return strings.Join(limits, ", ")
}

func addFlowLimits(r *cli.Record, p *almanacv1.GroupPolicy) {
	r.Column("limits", cmp.Or(flowLimitsText(p), "-"), (&cli.Record{}).Float("rate_events", p.GetRateEvents(), -1).
		Num("max_in_flight", int64(p.GetMaxInFlight())).Num("key_in_flight", int64(p.GetKeyInFlight())))
}
