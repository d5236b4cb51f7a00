package userinput

import (
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// sizeUnit matches the unit at the end of a size, such as MiB. It captures the prefix letter (K, M,
// G or T) and the optional "i" of binary units.
var sizeUnit = regexp.MustCompile(`(?:([KMGTkmgt])([Ii])?[Bb]?|[Bb])$`)

// ParseBytes parses a size such as 512MiB, 1GB or 1000000. It also accepts the notations of
// Kubernetes (256Mi, 1G) and Docker (512m, 2gb). Units with an "i" (MiB, Mi) and all-lowercase
// units (m, gb) are powers of 1024. Other units (GB, G) are powers of 1000.
func ParseBytes(s string) (int64, error) {
	number, size := strings.TrimSpace(s), int64(1)
	if unit := sizeUnit.FindStringSubmatch(number); unit != nil {
		number = strings.TrimSpace(strings.TrimSuffix(number, unit[0]))
		step := int64(1000)
		if unit[2] != "" || unit[0] == strings.ToLower(unit[0]) {
			step = 1024
		}
		for range slices.Index([]string{"", "k", "m", "g", "t"}, strings.ToLower(unit[1])) {
			size *= step
		}
	}
	f, err := strconv.ParseFloat(number, 64)
	if err != nil || !(f >= 0 && f*float64(size) <= 1<<62) { // the negated form also rejects NaN
		return 0, fault.New(fault.Invalid, "%q is not a valid size", s).WithRemedy("use a size such as 512MiB or 2GiB")
	}
	if f > 0 && f*float64(size) < 1 { // it would round to 0, which often means "no limit"
		return 0, fault.New(fault.Invalid, "%q is less than one byte", s).WithRemedy("add a unit, as in 0.5GiB")
	}
	return int64(f * float64(size)), nil
}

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
	wrong := fault.New(fault.Invalid, "%q is not a valid duration",
		s).WithRemedy("use a duration such as 90m, 1h30m, 1d12h, 2w or 100ms")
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
		total += time.Duration(n * float64(unit))
	}
	if negative {
		total = -total
	}
	return total, nil
}

// Span is a duration flag that accepts the formats of ParseSpan.
type Span time.Duration

// Set implements pflag.Value.
func (d *Span) Set(s string) error {
	v, err := ParseSpan(s)
	if err == nil {
		*d = Span(v)
	}
	return err
}

// String implements pflag.Value.
func (d *Span) String() string { return time.Duration(*d).String() }

// Type implements pflag.Value.
func (d *Span) Type() string { return "duration" }
