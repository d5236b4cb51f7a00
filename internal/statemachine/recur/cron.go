package recur

import (
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/cronexpr"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	maxCronBytes = 1024
	// lastYear is the last year in which the library finds a match.
	lastYear = 2099
)

// cron is a parsed cron rule. It matches wall clock readings, and knows nothing about time zones.
type cron struct {
	expression *cronexpr.Expression
	// fixedHours marks the hours whose runs are appointments at a time of day, and not part of a
	// steady series. It selects how a run is treated at a daylight saving change; see Times.Next.
	fixedHours [24]bool
	// lastDayOffset is the n of the day of the month L-n, or 0. The library lacks that form,
	// so the expression then matches every day.
	lastDayOffset int
}

// next returns the first matching wall clock reading at or after `from`. Both are in seconds since
// 1970, as if the clock showed UTC.
func (c *cron) next(from int64) (wall int64, ok bool) {
	t := c.expression.Next(time.Unix(from-1, 0).UTC())
	for c.lastDayOffset > 0 && !t.IsZero() {
		nextMonth := time.Date(t.Year(), t.Month()+1, 1, 0, 0, 0, 0, time.UTC)
		day := nextMonth.AddDate(0, 0, -1-c.lastDayOffset)
		switch {
		case t.Before(day):
			t = c.expression.Next(day.Add(-time.Second))
		case t.Before(day.AddDate(0, 0, 1)):
			return t.Unix(), true
		default: // The day has passed, or the month is too short to have it.
			t = c.expression.Next(nextMonth.Add(-time.Second))
		}
	}
	return t.Unix(), !t.IsZero()
}

var namedRules = map[string]string{
	"@yearly": "0 0 1 1 *", "@annually": "0 0 1 1 *", "@monthly": "0 0 1 * *", "@weekly": "0 0 * * 0",
	"@daily": "0 0 * * *", "@midnight": "0 0 * * *", "@hourly": "0 * * * *",
}

// field describes one field of a cron rule.
type field struct {
	name     string
	low, top int
	names    []string // the names of the values, starting with the value `low`
}

const (
	minuteField  = 1
	hourField    = 2
	dayField     = 3
	weekdayField = 5
)

var cronFields = [...]field{
	{"second", 0, 59, nil}, {"minute", 0, 59, nil}, hourField: {"hour", 0, 23, nil}, {"day of the month", 1, 31, nil},
	{"month", 1, 12, []string{
		"january", "february", "march", "april", "may", "june", "july", "august", "september", "october", "november",
		"december",
	}},
	weekdayField: {"day of the week", 0, 7, []string{
		"sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday",
	}},
}

const cronRemedy = "write five fields (minute, hour, day of the month, month, day of the week), or six with the " +
	"second first, as in '0 9 * * mon-fri'"

// parseCron parses a normalized cron rule in lowercase.
func parseCron(text string) (*cron, error) {
	if len(text) > maxCronBytes {
		return nil, fault.New(fault.Invalid, "a cron rule of %d bytes exceeds the limit of %d", len(text), maxCronBytes)
	}
	fields := strings.Fields(text)
	switch named, ok := namedRules[text]; {
	case ok:
		fields = strings.Fields(named)
	case strings.HasPrefix(text, "@"):
		return nil, fault.New(fault.Invalid, "cron rule %q is not a known name", text).
			WithRemedy("use @hourly, @daily, @weekly, @monthly or @yearly, or specify an interval instead of a rule")
	case strings.HasPrefix(text, "tz=") || strings.HasPrefix(text, "cron_tz="):
		return nil, fault.New(fault.Invalid, "a cron rule must not contain its time zone").
			WithRemedy("specify the time zone separately from the rule")
	case len(fields) == 7:
		return nil, fault.New(fault.Invalid, "cron rule %q must have five or six fields, or * as its seventh", text).
			WithRemedy("a schedule cannot be limited to certain years; remove the last field")
	case len(fields) != 5 && len(fields) != 6:
		return nil, fault.New(fault.Invalid, "cron rule %q must have five or six fields, but has %d",
			text, len(fields)).WithRemedy(cronRemedy)
	}
	if len(fields) == 5 {
		fields = slices.Insert(fields, 0, "0")
	}
	c := new(cron)
	listsHours := fields[hourField][0] != '*' && fields[hourField] != "?"
	if offset, ok := strings.CutPrefix(fields[dayField], "l-"); ok {
		n, err := strconv.ParseUint(offset, 10, 8)
		anyWeekday := fields[weekdayField] == "*" || fields[weekdayField] == "?"
		if err != nil || n < 1 || n > 30 || !anyWeekday {
			return nil, fault.New(fault.Invalid, "cron rule %q has an invalid day of the month", text).
				WithRemedy("use one of L-1 to L-30 as the whole field, with * or ? as the day of the week")
		}
		c.lastDayOffset = int(n)
		fields[dayField] = "*"
	}
	for i := range fields {
		var problem string
		if fields[i], problem = cronFields[i].expand(fields[i], i == weekdayField); problem != "" {
			return nil, fault.New(fault.Invalid, "cron rule %q has an invalid %s: %s",
				text, cronFields[i].name, problem).WithRemedy(cronRemedy)
		}
	}
	if listsHours {
		c.fixedHours = fixedHoursOf(fields[minuteField], fields[hourField])
	}
	// The library reads a sixth field as the year, unless there are seven.
	var err error
	if c.expression, err = cronexpr.Parse(strings.Join(append(fields, "*"), " ")); err != nil {
		return nil, fault.New(fault.Invalid, "cron rule %q is invalid: %v", text, err).WithRemedy(cronRemedy)
	}
	return c, nil
}

// fixedHoursOf returns the hours of a rule that belong to no series. A series is a stretch of
// consecutive hours with at least three runs, so that "30 1,2" still means two appointments. Both
// fields must be expanded.
func fixedHoursOf(minutes, hours string) (fixed [24]bool) {
	listed := strings.Split(hours, ",")
	runsIn := func(hour int) bool { return slices.Contains(listed, strconv.Itoa((hour+24)%24)) }
	minSeriesHours := 3
	if minutes == "*" || strings.Contains(minutes, ",") {
		minSeriesHours = 2
	}
	for hour := range fixed {
		stretch := 1
		for _, step := range []int{-1, 1} {
			for next := hour + step; stretch < minSeriesHours && runsIn(next); next += step {
				stretch++
			}
		}
		fixed[hour] = runsIn(hour) && stretch < minSeriesHours
	}
	return fixed
}

// isFixed reports whether a wall clock reading lies in a fixed hour.
func (c *cron) isFixed(wall int64) bool { return c.fixedHours[time.Unix(wall, 0).UTC().Hour()] }

// hasFixedRun reports whether a run of a fixed hour lies between two wall clock readings, of which
// the second is exclusive.
func (c *cron) hasFixedRun(from, to int64) bool {
	for wall, ok := c.next(from); ok && wall < to; wall, ok = c.next(nextHour(wall)) {
		if c.isFixed(wall) {
			return true
		}
	}
	return false
}

func nextHour(wall int64) int64 { return time.Unix(wall, 0).Truncate(time.Hour).Unix() + 3600 }

// expand validates a field, and rewrites its ranges and steps as plain lists of numbers. The
// library cannot be trusted with them: it drops Sunday from the range 5-7, reads the weekday 01 as
// Sunday, and panics on a range that ends before it starts.
func (f *field) expand(text string, weekday bool) (expanded, problem string) {
	if text == "*" || text == "?" {
		return "*", ""
	}
	var list []string
	for entry := range strings.SplitSeq(text, ",") {
		if special, ok := f.special(entry, weekday); ok {
			list = append(list, special)
			continue
		}
		first, last, step, problem := f.interval(entry, weekday)
		if problem != "" {
			return "", problem
		}
		for n := first; n <= last; n += step {
			list = append(list, strconv.Itoa(n))
		}
	}
	slices.Sort(list)
	return strings.Join(slices.Compact(list), ","), ""
}

// special recognizes the entries that select a day by its place in the month: L, LW and 15W as the
// day of the month, and 5L and 5#3 as the day of the week.
func (f *field) special(entry string, weekday bool) (string, bool) {
	if !weekday {
		day, nearest := strings.CutSuffix(entry, "w")
		n, valid := f.value(day)
		if nearest && valid {
			entry = strconv.Itoa(n) + "w"
		}
		return entry, f.top == 31 && (day == "l" || nearest && valid)
	}
	for _, suffix := range []string{"l", "#1", "#2", "#3", "#4", "#5"} {
		day, has := strings.CutSuffix(entry, suffix)
		if n, valid := f.value(day); has && valid {
			return strconv.Itoa(n) + suffix, true
		}
	}
	return "", false
}

// interval parses an entry of the form A, A-B or *, with an optional /STEP.
func (f *field) interval(entry string, weekday bool) (first, last, step int, problem string) {
	bounds, stepText, hasStep := strings.Cut(entry, "/")
	first, last, step = f.low, f.top, 1
	if weekday {
		last = 6 // Sunday is both 0 and 7
	}
	if hasStep {
		n, err := strconv.ParseUint(stepText, 10, 8)
		if step = int(n); err != nil || step < 1 || step > last-first+1 {
			return 0, 0, 0, "the step in " + strconv.Quote(entry) + " must be from 1 to " + strconv.Itoa(last-first+1)
		}
	}
	if bounds == "*" {
		return first, last, step, ""
	}
	from, to, isRange := strings.Cut(bounds, "-")
	first, valid := f.value(from)
	switch {
	case isRange && valid:
		last, valid = f.value(to)
	case !hasStep || first > last:
		last = first
	}
	if weekday && last == 0 && first > 0 { // a range such as fri-sun
		last = 7
	}
	switch {
	case !valid:
		return 0, 0, 0, strconv.Quote(entry) + " is not a value or a range within " + strconv.Itoa(f.low) + "-" +
			strconv.Itoa(f.top)
	case last < first:
		return 0, 0, 0, "the range " + strconv.Quote(entry) + " ends before it starts; write it as two ranges, " +
			"separated by a comma"
	}
	return first, last, step, ""
}

// value parses a number, a name, or the first three letters of a name.
func (f *field) value(text string) (n int, ok bool) {
	if i := slices.IndexFunc(f.names, func(name string) bool { return text == name || text == name[:3] }); i >= 0 {
		return f.low + i, true
	}
	number, err := strconv.ParseUint(text, 10, 8)
	return int(number), err == nil && int(number) >= f.low && int(number) <= f.top
}
