package client

import (
	"regexp"
	"strconv"
	"strings"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

var (
	// quartzWeekdays captures the weekdays of a rule whose day of the month is ?.
	quartzWeekdays = regexp.MustCompile(`^\s*(?:\S+\s+){2,3}\?\s+\S+\s+(\S+)(?:\s+\*)?\s*$`)
	// weekdayNumber matches the numbers that are weekdays, and not steps or ordinals.
	weekdayNumber = regexp.MustCompile(`(?:^|[,-])\d+`)
	weekdayNames  = [...]string{"sun", "mon", "tue", "wed", "thu", "fri", "sat", "sun"}
)

// checkCronWeekdays rejects a rule in Quartz's style with numbers as its weekdays, which would run
// a day late. The nodes reject it too, but a worker does not submit a rule that is stored already.
func (d *declaration) checkCronWeekdays() error {
	match := quartzWeekdays.FindStringSubmatch(d.options.Cron)
	if match == nil {
		return nil
	}
	quartz, validInQuartz := nameWeekdays(match[1], 1)
	if !validInQuartz || quartz == match[1] {
		return nil
	}
	own, _ := nameWeekdays(match[1], 0)
	return rpcerr.Invalid("task %q: the day of the week in the cron rule %q is ambiguous; "+
		"write %s if the rule is from Quartz, and otherwise %s", d.name, d.options.Cron, quartz, own)
}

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
		return strings.TrimSuffix(match, digits) + weekdayNames[n-sunday]
	})
	return named, ok
}
