// Package timetext parses times, durations and time zones as users and programs write them. Flags,
// files and URLs share it, so that a text has the same meaning everywhere. Its errors are of kind
// fault.Invalid.
package timetext

import (
	"cmp"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	timeFormatsRemedy = `use RFC 3339, "2026-11-29 09:00", "29.11.2026 9:00", "Nov 29 9am", "09:00", ` +
		`"yesterday 9:00", "tomorrow 9:00", "monday 17:30", or milliseconds since 1970`
	instantRemedy = "use a full date with a time of day and a UTC offset, such as 2026-11-29T09:00:00+01:00, " +
		"or milliseconds since 1970"

	// maxTimeBytes exceeds the length of every valid time. It bounds the work for a request.
	maxTimeBytes = 256
)

// ErrNoZone is the cause of the error for a local time if the caller has passed no time zone.
var ErrNoZone = errors.New("it has no UTC offset")

// ParseWhen parses a time in one of these forms:
//   - RFC 3339.
//   - Milliseconds since 1970.
//   - A day and a time of day. A UTC offset or a time zone may follow the time of day, as in the
//     default output of most programs. Otherwise the time is local to `zone`, which may be nil.
//
// A recurring day, such as "monday", means its next occurrence. ParseWhen rejects a time that is
// ambiguous or does not exist, and a time of day that has already passed today.
//
// Pass the actual current time as `now`. The text can state its own zone, and `now` determines
// which day it is there.
func ParseWhen(s string, now time.Time, zone *time.Location) (time.Time, error) {
	return calendar{now: now, zone: zone, direction: 1, upcoming: true}.time(s)
}

// ParseBound parses one end of an interval. It is like ParseWhen, but accepts any time of today.
func ParseBound(s string, now time.Time, zone *time.Location) (time.Time, error) {
	return calendar{now: now, zone: zone, direction: 1}.time(s)
}

// ParsePast is like ParseBound, but a recurring day, such as "monday", means its previous
// occurrence.
func ParsePast(s string, now time.Time, zone *time.Location) (time.Time, error) {
	return calendar{now: now, zone: zone, direction: -1}.time(s)
}

// IsTimeOfDay reports whether a text is a time of day that names no other day than "today".
func IsTimeOfDay(s string) bool {
	parts := splitTime(s)
	day := strings.Join(parts.day, " ")
	return parts.hasClock && (day == "" || day == "today")
}

// ParseInstant is like ParseWhen, but accepts only times whose meaning depends neither on the
// current time nor on a local time zone. A node uses it, because it does not know a client's zone.
func ParseInstant(s string) (time.Time, error) { return calendar{}.time(s) }

// ParseDue parses the due time of an event, and rejects a day that has passed. Two formats are
// exempt, because they usually come from programs, which can run late:
//   - A time with a UTC offset or a time zone can be up to one day in the past.
//   - A number of milliseconds can be any time in the past.
//
// An event with a due time in the past is due immediately.
func ParseDue(s string, now time.Time, zone *time.Location) (time.Time, error) {
	s = strings.TrimSpace(s)
	t, err := ParseWhen(s, now, zone)
	if _, text := strconv.ParseInt(s, 10, 64); err != nil || text == nil {
		return t, err
	}
	zone = cmp.Or(zone, time.UTC)
	y, m, d := now.In(zone).Date()
	first := time.Date(y, m, d, 0, 0, 0, 0, zone)
	if len(splitTime(s).zone) > 0 {
		first = now.AddDate(0, 0, -1)
	}
	if t.Before(first) {
		return t, invalid(fmt.Sprintf("time %q is in the past: it means %s", s, ClockText(t.UnixMilli(), zone)),
			"specify a future time, or omit the time to make the event due immediately")
	}
	return t, nil
}

func since1970(s string, t time.Time) (time.Time, error) {
	if t.UnixMilli() < 0 {
		return t, invalid(fmt.Sprintf("time %q must not be before 1970", s), "specify a later time")
	}
	return t, nil
}

// calendar parses times relative to the current time and a time zone.
type calendar struct {
	now  time.Time
	zone *time.Location
	// direction is 1 if "monday" means the next Monday, -1 if it means the previous one, and 0 if
	// only full dates are valid.
	direction int
	upcoming  bool // reject a time of day that has already passed today
}

func (c calendar) time(s string) (time.Time, error) {
	if s = strings.TrimSpace(s); len(s) > maxTimeBytes {
		return time.Time{}, invalid(fmt.Sprintf("a time must have at most %d bytes", maxTimeBytes), c.remedy())
	}
	if ms, err := strconv.ParseInt(s, 10, 64); err == nil {
		return fromEpoch(s, ms)
	}
	if t, err := time.Parse(time.RFC3339, s); err == nil { // the fast path for programs
		return since1970(s, t)
	}
	parts := splitTime(s)
	stated, err := readZone(s, parts.zone)
	if err != nil {
		return time.Time{}, err
	}
	if c.zone, err = stated.choose(s, c.zone, c.now); err != nil {
		return time.Time{}, err
	}
	c.now = c.now.In(cmp.Or(c.zone, time.UTC))
	day, err := c.checkedDay(s, parts)
	if err != nil {
		return time.Time{}, err
	}
	if c.zone == nil {
		return time.Time{}, fault.Wrap(fault.Invalid, ErrNoZone, "time %q is ambiguous", s).WithRemedy(instantRemedy)
	}
	found, err := stated.filter(s, instantsAt(day, parts.clock, c.zone))
	switch {
	case err != nil:
		return time.Time{}, err
	case len(found) == 0:
		return time.Time{}, invalid(
			fmt.Sprintf("time %q does not exist in %s: it is skipped when the clocks move forward",
				s, zoneName(c.zone)),
			"choose a time before or after the clock change")
	case len(found) > 1:
		return time.Time{}, invalid(
			fmt.Sprintf("time %q occurs twice in %s, because the clocks move back", s, zoneName(c.zone)),
			fmt.Sprintf("specify which one: %s or %s", found[0].Format(time.RFC3339), found[1].Format(time.RFC3339)))
	}
	return since1970(s, found[0])
}

func (c calendar) remedy() string {
	if c.direction == 0 {
		return instantRemedy
	}
	return timeFormatsRemedy
}

// checkedDay returns the day of a time, and checks its time of day. Without a day it means today.
func (c calendar) checkedDay(s string, parts timeParts) (time.Time, error) {
	day, err := c.day(parts.day)
	meansToday := day.Equal(c.now) && day.Day() == c.now.Day()
	switch {
	case err != nil:
		return day, err
	case day.IsZero() || !parts.hasClock && len(parts.day) == 0:
		return day, invalid(fmt.Sprintf("cannot parse time %q", s), c.remedy())
	case !parts.hasClock:
		remedy := instantRemedy
		if c.direction != 0 {
			remedy = fmt.Sprintf("write %q, or an RFC 3339 time", strings.Join(parts.day, " ")+" 09:00")
		}
		return day, invalid(fmt.Sprintf("time %q has a day but no time of day", s), remedy)
	case c.upcoming && meansToday && parts.clock.Format(time.TimeOnly) < c.now.Format(time.TimeOnly):
		return day, invalid(
			fmt.Sprintf("time %q has already passed today: it is now %s", s, c.now.Format("15:04:05 MST")),
			fmt.Sprintf("did you mean \"tomorrow %s\"?", parts.clock.Format("15:04")))
	}
	return day, nil
}

// day parses words as a date, and returns the zero time if it cannot. For words such as "today", it
// returns c.now, including the time of day. This lets the caller reject a time that has already
// passed.
func (c calendar) day(words []string) (time.Time, error) {
	if len(words) > 1 { // a leading weekday, as in ClockText's "Thu 2026-12-17"
		if name, ok := weekday(words[0]); ok {
			day, err := c.day(words[1:])
			if err == nil && !day.IsZero() && day.Weekday() != name {
				err = invalid(fmt.Sprintf("%s is a %s, not a %s", day.Format(time.DateOnly), day.Weekday(), name),
					"correct the weekday or the date")
			}
			return day, err
		}
	}
	text := strings.Join(words, " ")
	for _, layout := range []string{
		"2006-1-2", "2006/1/2", "2.1.2006", "2 Jan 2006", "2-Jan-2006", "Jan 2 2006", "2 January 2006",
		"January 2 2006",
	} {
		if day, err := time.Parse(layout, text); err == nil {
			return day, nil
		}
	}
	if c.direction == 0 {
		return dayOrMonthFirst(text)
	}
	switch text {
	case "", "today":
		return c.now, nil
	case "yesterday":
		return c.today().AddDate(0, 0, -1), nil
	case "tomorrow":
		return c.today().AddDate(0, 0, 1), nil
	}
	if name, ok := weekday(text); ok {
		return c.weekday(text, name)
	}
	for _, layout := range []string{"2 Jan", "Jan 2", "2 January", "January 2"} {
		if day, err := time.Parse(layout, text); err == nil {
			return c.yearOf(day), nil
		}
	}
	return dayOrMonthFirst(text)
}

// today returns the current date as a time in UTC, where adding days never meets a clock change.
func (c calendar) today() time.Time {
	y, m, d := c.now.Date()
	return time.Date(y, m, d, 0, 0, 0, 0, time.UTC)
}

// weekday returns the next date that falls on the given weekday, or the previous such date if
// c.direction is -1. It rejects today's weekday as ambiguous.
func (c calendar) weekday(text string, name time.Weekday) (time.Time, error) {
	week := c.today().AddDate(0, 0, 7*c.direction)
	if c.now.Weekday() == name {
		other := "in a week"
		if c.direction < 0 {
			other = "a week ago"
		}
		return week, invalid(fmt.Sprintf("%q is ambiguous: it can mean today or %s", text, other),
			fmt.Sprintf("write \"today\" or %s", week.Format(time.DateOnly)))
	}
	for week.Weekday() != name {
		week = week.AddDate(0, 0, -c.direction)
	}
	return week, nil
}

// yearOf adds a year to a date that has only a month and a day. It chooses the next occurrence of
// the date if c.direction is 1, and the previous one if c.direction is -1.
func (c calendar) yearOf(date time.Time) time.Time {
	today := c.today()
	y := today.Year()
	if this := time.Date(y, date.Month(), date.Day(), 0, 0, 0, 0, time.UTC); this.Equal(today) {
		return c.now
	} else if this.Compare(today) == -c.direction {
		y += c.direction
	}
	if in := time.Date(y, date.Month(), date.Day(), 0, 0, 0, 0, time.UTC); in.Day() == date.Day() {
		return in
	}
	return time.Time{} // 29 February in a year that is not a leap year
}

// weekday returns the day of the week that a word names.
func weekday(word string) (time.Weekday, bool) {
	for day := range time.Weekday(7) {
		if name := strings.ToLower(day.String()); word == name || word == name[:3] {
			return day, true
		}
	}
	return 0, false
}

// dayOrMonthFirst parses a date such as 24/12/2026 or 12/24/2026. It rejects an ambiguous date such
// as 01/02/2026, in which either number could be the month.
func dayOrMonthFirst(text string) (time.Time, error) {
	text = strings.ReplaceAll(text, "-", "/")
	european, notEuropean := time.Parse("2/1/2006", text)
	american, notAmerican := time.Parse("1/2/2006", text)
	switch {
	case notEuropean != nil && notAmerican != nil:
		return time.Time{}, nil
	case notEuropean != nil:
		return american, nil
	case notAmerican != nil || european.Equal(american):
		return european, nil
	}
	return time.Time{}, invalid(fmt.Sprintf("date %q is ambiguous: it can mean %s or %s",
		text, european.Format("2 January"), american.Format("2 January")),
		fmt.Sprintf("write %s or %s", european.Format(time.DateOnly), american.Format(time.DateOnly)),
	)
}

// instantsAt returns the instants at which the clocks in zone show the given day and time of day.
// There is none if a daylight saving change skips that time, and there are two if it repeats it.
func instantsAt(day, clock time.Time, zone *time.Location) []time.Time {
	y, m, d := day.Date()
	shown := time.Date(y, m, d, clock.Hour(), clock.Minute(), clock.Second(), clock.Nanosecond(), time.UTC)
	var found []time.Time
	for _, near := range []time.Duration{-24 * time.Hour, 24 * time.Hour} {
		_, offset := shown.Add(near).In(zone).Zone()
		t := shown.Add(-time.Duration(offset) * time.Second).In(zone)
		if _, own := t.Zone(); own == offset && (len(found) == 0 || !t.Equal(found[0])) {
			found = append(found, t)
		}
	}
	return found
}

// ClockText formats milliseconds since 1970 as a readable time, including the zone.
func ClockText(ms int64, zone *time.Location) string {
	return time.UnixMilli(ms).In(zone).Format("Mon 2006-01-02 15:04:05.000 MST")
}

func invalid(text, remedy string) error {
	return fault.New(fault.Invalid, "%s", text).WithRemedy("%s", remedy)
}
