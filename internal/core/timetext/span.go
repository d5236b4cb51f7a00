package timetext

import (
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// spanUnits maps the singular name of each duration unit to its length.
var spanUnits = map[string]time.Duration{
	"ns":     time.Nanosecond,
	"us":     time.Microsecond,
	"µs":     time.Microsecond,
	"ms":     time.Millisecond,
	"s":      time.Second,
	"sec":    time.Second,
	"second": time.Second,
	"m":      time.Minute,
	"min":    time.Minute,
	"minute": time.Minute,
	"h":      time.Hour,
	"hour":   time.Hour,
	"d":      24 * time.Hour,
	"day":    24 * time.Hour,
	"w":      7 * 24 * time.Hour,
	"week":   7 * 24 * time.Hour,
}

var (
	spanPart        = regexp.MustCompile(`^([0-9]+\.?[0-9]*|\.[0-9]+) ?([a-zA-Zµ]*) ?`)
	isoSpan         = regexp.MustCompile(`(?i)^P([0-9.]+[DW])*(T([0-9.]+[HMS])+)?$`)
	hoursAndMinutes = regexp.MustCompile(`^([0-9]+h)([0-5][0-9])$`)
)

// ParseSpan parses a duration such as 90m, 1d12h, "90 s", "2 weeks", 1h30 or PT1H. A day has 24
// hours and a week 7 days.
func ParseSpan(s string) (time.Duration, error) {
	// Go's notation is the most common one. Its parser is faster, and exact to the nanosecond.
	if d, err := time.ParseDuration(s); err == nil {
		return d, nil
	}
	wrong := fault.New(fault.Invalid, "%.64q is not a valid duration", s).
		WithRemedy("use a duration such as 90m, 1h30m, 1d12h, 2w, 100ms or PT15M")
	rest, negative := strings.CutPrefix(strings.TrimSpace(s), "-")
	if isoSpan.MatchString(rest) {
		rest = strings.NewReplacer("p", "", "t", "").Replace(strings.ToLower(rest))
	}
	if rest == "0" {
		return 0, nil
	}
	rest = hoursAndMinutes.ReplaceAllString(rest, "${1}${2}m")
	total := time.Duration(0)
	for first := true; rest != "" || first; first = false {
		part := spanPart.FindStringSubmatch(rest)
		if part == nil {
			return 0, wrong
		}
		rest = rest[len(part[0]):]
		name := part[2]
		if name != "M" { // "M" may mean months, so it is rejected instead of being read as minutes
			name = strings.ToLower(name)
		}
		unit := spanUnits[name]
		if unit == 0 && len(name) > 2 {
			unit = spanUnits[strings.TrimSuffix(name, "s")]
		}
		n, err := strconv.ParseFloat(part[1], 64)
		if err != nil || unit == 0 || n*float64(unit) >= float64(math.MaxInt64-total) {
			return 0, wrong
		}
		total += time.Duration(math.Round(n * float64(unit)))
	}
	if negative {
		total = -total
	}
	return total, nil
}
