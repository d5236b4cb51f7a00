// Package recur computes the run times of a recurring schedule, from a cron rule in a time zone or
// from a fixed interval.
//
// The results depend on the machine's time zone data, which can differ between nodes. Only a
// range's leader therefore evaluates rules, and it replicates the resulting times.
package recur

import (
	"cmp"
	"encoding/binary"
	"strings"
	"time"
	_ "time/tzdata" // for machines without a database of time zones

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
)

// Rule specifies when a schedule runs. Exactly one of Cron and EveryMS is set.
type Rule struct {
	Cron    string // five cron fields, six with the seconds first, or a name such as @hourly
	Zone    string // IANA name of the time zone of Cron; empty means UTC
	EveryMS int64  // the schedule runs at the multiples of this interval since 1970
}

// These are the limits of Rule.EveryMS.
const (
	minEveryMS = 1000
	maxEveryMS = 10 * 366 * 24 * 3600 * 1000
)

// Normalize returns the canonical spelling of a rule, so that rules that differ only in white space
// or in the name of UTC are equal. It replaces a UTC offset with the IANA name of a zone that
// always has that offset, and drops Quartz's year if it is *, so that nodes of every release can
// evaluate the result.
func (r Rule) Normalize() Rule {
	fields := strings.Fields(r.Cron)
	if len(fields) == 7 && fields[6] == "*" {
		fields = fields[:6]
	}
	r.Cron = strings.Join(fields, " ")
	if r.Zone = strings.TrimSpace(r.Zone); strings.EqualFold(r.Zone, "UTC") {
		r.Zone = ""
	} else if name, ok := zoneAtOffset(r.Zone); ok {
		r.Zone = name
	}
	return r
}

// Times computes the run times of one rule. It is not safe for concurrent use.
type Times struct {
	everyMS int64
	cron    *cron // nil if the rule is an interval
	zone    *time.Location
}

// Compile validates a rule. It must accept every rule that a release has stored, and keep its
// meaning. Its errors are of kind fault.Invalid.
func Compile(r Rule) (*Times, error) { return new(Cache).Compile(r) }

// CompileRunning is like Compile, but for a rule that a user submits. It also rejects a rule that
// is written in another dialect, or has no run after nowMS.
func CompileRunning(r Rule, nowMS int64) (*Times, error) {
	if err := cmp.Or(checkQuestionMarks(r.Normalize().Cron), checkOffset(r.Zone)); err != nil {
		return nil, err
	}
	t, err := Compile(r)
	if err != nil {
		return nil, err
	}
	if err := checkQuartzWeekdays(r.Normalize().Cron); err != nil {
		return nil, err
	}
	if t.Next(nowMS) == Never {
		return nil, fault.New(fault.Invalid, "cron rule %q never matches between now and the end of %d",
			r.Cron, lastYear).WithRemedy("check that the day of the month exists in the given months")
	}
	return t, nil
}

// Cache speeds up the compilation of many rules, which often share their text or their time zone.
// It never evicts an entry, so it should live only for one batch of rules. The zero value is ready
// for use.
type Cache struct {
	crons map[string]*cron
	zones map[string]*time.Location
}

// Compile is like the function Compile.
func (c *Cache) Compile(r Rule) (t *Times, err error) {
	switch r = r.Normalize(); {
	case r.Cron != "" && r.EveryMS != 0:
		return nil, fault.New(fault.Invalid, "a schedule must not have both a cron rule and an interval").
			WithRemedy("specify only one of them")
	case r.Cron == "" && r.EveryMS == 0:
		return nil, fault.New(fault.Invalid, "a schedule needs a cron rule or an interval").
			WithRemedy("specify a rule such as '0 9 * * mon-fri', or an interval of at least 1s")
	case r.Cron == "":
		return compileInterval(r)
	}
	t = new(Times)
	if t.cron, err = cached(&c.crons, strings.ToLower(r.Cron), parseCron); err != nil {
		return nil, err
	}
	if t.zone, err = cached(&c.zones, r.Zone, timetext.LoadZone); err != nil {
		return nil, err
	}
	return t, nil
}

func cached[T any](cache *map[string]*T, key string, load func(string) (*T, error)) (*T, error) {
	if found := (*cache)[key]; found != nil {
		return found, nil
	}
	loaded, err := load(key)
	if *cache == nil {
		*cache = make(map[string]*T)
	}
	(*cache)[key] = loaded
	return loaded, err
}

func compileInterval(r Rule) (*Times, error) {
	switch {
	case r.EveryMS < minEveryMS:
		return nil, fault.New(fault.Invalid, "the interval of a schedule must be at least 1s, but is %d ms", r.EveryMS).
			WithRemedy("a schedule has at most one run per second")
	case r.EveryMS > maxEveryMS:
		return nil, fault.New(fault.Invalid, "the interval of a schedule must be at most 10 years")
	case r.Zone != "":
		return nil, fault.New(fault.Invalid, "a schedule with an interval must not have a time zone").
			WithRemedy("intervals count from 1970 in UTC; to follow a local clock, use a cron rule")
	}
	return &Times{everyMS: r.EveryMS}, nil
}

// AppendRule appends the encoding of a rule.
func AppendRule(b []byte, r *Rule) []byte {
	return binary.AppendVarint(codec.AppendBytes(codec.AppendBytes(b, r.Cron), r.Zone), r.EveryMS)
}

// ReadRule decodes a rule that AppendRule encoded. It does not validate the rule.
func ReadRule(d *codec.Reader) Rule { return Rule{Cron: d.Text(), Zone: d.Text(), EveryMS: d.Varint()} }
