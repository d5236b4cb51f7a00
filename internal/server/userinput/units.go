package userinput

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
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

// Span is a duration flag that accepts the formats of timetext.ParseSpan.
type Span time.Duration

// Set implements pflag.Value.
func (d *Span) Set(s string) error {
	v, err := timetext.ParseSpan(s)
	if err == nil {
		*d = Span(v)
	}
	return err
}

// String implements pflag.Value.
func (d *Span) String() string { return time.Duration(*d).String() }

// Type implements pflag.Value.
func (d *Span) Type() string { return "duration" }
