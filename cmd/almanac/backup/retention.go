package backup

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
)

// retention is the value of --keep. It is a duration that also accepts months and years as units.
type retention struct{ duration time.Duration }

// calendarDays maps each calendar unit to its maximum length in days. Using the maximum ensures
// that pruning never keeps backups for a shorter time than the user intended.
var calendarDays = map[string]float64{"mo": 31, "month": 31, "y": 366, "yr": 366, "year": 366}

var numberWithUnit = regexp.MustCompile(`([0-9.]+) ?([a-zA-Z]+)`)

// Set implements pflag.Value.
func (r *retention) Set(text string) error {
	if err := cli.CheckRetention(text); err != nil {
		return err
	}
	var calendar, minutes bool
	inDays := numberWithUnit.ReplaceAllStringFunc(text, func(part string) string {
		match := numberWithUnit.FindStringSubmatch(part)
		n, err := strconv.ParseFloat(match[1], 64)
		days := calendarDays[strings.TrimSuffix(strings.ToLower(match[2]), "s")]
		calendar, minutes = calendar || days != 0, minutes || match[2] == "m"
		if err != nil || days == 0 {
			return part
		}
		return strconv.FormatFloat(n*days, 'f', -1, 64) + "d"
	})
	if calendar && minutes {
		return fault.New(fault.Invalid, "%q is ambiguous: m means minutes, not months",
			text).WithRemedy("write mo for months, as in 1y6mo")
	}
	duration, err := timetext.ParseSpan(inDays)
	if err != nil {
		return fault.New(fault.Invalid, "%q is not a valid duration",
			text).WithRemedy("use a duration such as 36h, 30d, 2w, 6mo or 1y")
	}
	r.duration = duration
	return nil
}

// String implements pflag.Value. It spells the units out, as in "1 day 12 hours".
func (r *retention) String() string {
	var parts []string
	rest := r.duration
	for _, unit := range []struct {
		name string
		size time.Duration
	}{{"day", 24 * time.Hour}, {"hour", time.Hour}, {"minute", time.Minute}, {"second", time.Second}} {
		switch n := int64(rest / unit.size); {
		case n == 1:
			parts = append(parts, "1 "+unit.name)
		case n > 1:
			parts = append(parts, fmt.Sprintf("%d %ss", n, unit.name))
		}
		rest %= unit.size
	}
	if len(parts) == 0 {
		return "0s"
	}
	return strings.Join(parts, " ")
}

// Type implements pflag.Value.
func (r *retention) Type() string { return "duration" }
