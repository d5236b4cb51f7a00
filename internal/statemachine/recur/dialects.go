package recur

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// checkQuestionMarks rejects a rule with ? outside its day fields. That detects every rule from
// AWS, whose six fields start with the minute and end with the year: one of its day fields must be
// ?, which falls on our hour or month.
func checkQuestionMarks(text string) error {
	if len(text) > maxCronBytes {
		return nil // Compile rejects it
	}
	fields := strings.Fields(strings.TrimSuffix(strings.TrimPrefix(strings.ToLower(text), "cron("), ")"))
	if len(fields) != 5 && len(fields) != 6 {
		return nil
	}
	starred, misplaced := slices.Clone(fields), ""
	for i, entry := range fields {
		if f := i + len(cronFields) - len(fields); entry == "?" && f != dayField && f != weekdayField {
			starred[i], misplaced = "*", cronFields[f].name
		}
	}
	if misplaced == "" {
		return nil
	}
	var remedies []string
	if rule, ok := fromAWS(fields); ok && fields[5] == "*" {
		remedies = append(remedies, fmt.Sprintf("if the rule is from AWS, write '%s'", rule))
	} else if ok {
		remedies = append(remedies, fmt.Sprintf("if the rule is from AWS, write '%s', which runs in every year", rule))
	}
	if rule, ok := validRule(starred); ok && len(fields) == 6 {
		remedies = append(remedies, fmt.Sprintf("if its first field is the second, write '%s'", rule))
	} else if ok {
		remedies = append(remedies, fmt.Sprintf("write '%s'", rule))
	}
	return fault.New(fault.Invalid, "cron rule %q has ? as its %s, but only the two day fields may be ?",
		text, misplaced).WithRemedy("%s", cmp.Or(strings.Join(remedies, "; "), cronRemedy))
}

// checkQuartzWeekdays rejects a valid rule that has ? as its day of the month, and numbers as its
// weekdays. Quartz requires that ?, and counts from Sunday as 1, so its rule would run a day late.
// The clients make the same check, because a worker does not submit a rule that is stored already.
func checkQuartzWeekdays(text string) error {
	fields := strings.Fields(strings.ToLower(text))
	if len(fields) < 5 || fields[len(fields)-3] != "?" {
		return nil
	}
	weekdays := fields[len(fields)-1]
	quartz, validInQuartz := nameWeekdays(weekdays, 1)
	if !validInQuartz || quartz == weekdays {
		return nil
	}
	own, _ := nameWeekdays(weekdays, 0)
	start := strings.Join(fields[:len(fields)-1], " ")
	return fault.New(fault.Invalid, "cron rule %q is ambiguous: the day of the week %s means %s in Quartz, "+
		"but %s in a crontab", text, weekdays, quartz, own).
		WithRemedy("if the rule is from Quartz, write '%s %s'; otherwise write '%[1]s %[3]s'", start, quartz, own)
}

// fromAWS translates the fields of a rule from AWS, apart from its year.
func fromAWS(fields []string) (rule string, ok bool) {
	if len(fields) != 6 || (fields[2] == "?") == (fields[4] == "?") {
		return "", false
	}
	weekdays, ok := nameWeekdays(fields[4], 1)
	if weekdays == "l" { // the last day of the week
		weekdays = "sat"
	}
	rule, valid := validRule(append(slices.Clone(fields[:4]), weekdays))
	return strings.ReplaceAll(rule, "?", "*"), ok && valid
}

func validRule(fields []string) (rule string, ok bool) {
	rule = strings.Join(fields, " ")
	_, err := parseCron(rule)
	return rule, err == nil && checkQuartzWeekdays(rule) == nil
}

// weekdayNumber matches the numbers in a field that are weekdays, and not steps or ordinals.
var weekdayNumber = regexp.MustCompile(`(^|[,-])\d+`)

// nameWeekdays replaces the numbers of weekdays with their names, in a dialect whose first number
// for Sunday is `sunday`. It reports whether the dialect has all of the numbers.
func nameWeekdays(field string, sunday int) (named string, ok bool) {
	ok = true
	named = weekdayNumber.ReplaceAllStringFunc(field, func(match string) string {
		digits := strings.TrimLeft(match, ",-")
		n, err := strconv.Atoi(digits)
		if err != nil || n < sunday || n > 7 {
			ok = false
			return match
		}
		return strings.TrimSuffix(match, digits) + cronFields[weekdayField].names[(n-sunday)%7][:3]
	})
	return named, ok
}

// Notes describes the parts of a valid rule that may not mean what its author expects. The rule
// must be as the user wrote it, and not normalized.
func (r Rule) Notes() (notes []string) {
	if fields := strings.Fields(strings.ToLower(r.Normalize().Cron)); len(fields) >= 5 {
		notes = dayNotes(fields[len(fields)-3], fields[len(fields)-1], len(fields) == 6)
	}
	if note := zoneNote(strings.TrimSpace(r.Zone)); note != "" {
		notes = append(notes, note)
	}
	return notes
}

// dayNotes describes how well-known dialects read the two day fields differently.
func dayNotes(day, weekday string, hasSeconds bool) []string {
	if day == "*" || day == "?" || weekday == "*" || weekday == "?" {
		return nil
	}
	const either = "this rule runs on the days that match either %s or %s, whereas %s requires both; " +
		"for a day such as the first Sunday of the month, write * and sun#1 as the day fields"
	if day[0] == '*' || weekday[0] == '*' {
		return []string{fmt.Sprintf(either, day, weekday, "Vixie cron (Linux)")}
	} else if hasSeconds {
		return []string{fmt.Sprintf(either, day, weekday, "Spring")}
	}
	return nil
}
