package values

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
)

var isoDuration = regexp.MustCompile(
	`^([-+]?)P(?:(\d{1,9})W)?(?:(\d{1,9})D)?(?:T(?:(\d{1,9})H)?(?:(\d+)M)?(?:(\d+(?:\.\d+)?)S)?)?$`)

// ParseDuration reads a duration of ISO 8601, with days of 24 hours. It refuses years and months,
// which have no fixed length.
func ParseDuration(text string) (time.Duration, error) {
	parts := isoDuration.FindStringSubmatch(text)
	if parts == nil || strings.HasSuffix(text, "P") || strings.HasSuffix(text, "T") {
		return 0, fmt.Errorf(`%.64q is not a duration of ISO 8601 without years and months, such as "PT30S"`, text)
	}
	count := func(digits string) int64 {
		n, _ := strconv.ParseInt(digits, 10, 64) // An absent part counts as 0.
		return n
	}
	hours := (count(parts[2])*7+count(parts[3]))*24 + count(parts[4])
	d, err := time.ParseDuration(fmt.Sprintf("%s%dh0%sm0%ss", parts[1], hours, parts[5], parts[6]))
	if err != nil {
		return 0, fmt.Errorf("the duration %.64q exceeds the 292 years of a time.Duration", text)
	}
	return d, nil
}

// FormatDuration writes a duration in ISO 8601, as in "PT1H30M0.5S".
func FormatDuration(d time.Duration) string {
	if d == 0 {
		return "PT0S"
	}
	text := "PT"
	if d < 0 {
		text = "-PT"
	}
	if hours := d / time.Hour; hours != 0 {
		text += fmt.Sprintf("%dH", int64(hours.Abs()))
	}
	rest := (d % time.Hour).Abs()
	if rest >= time.Minute {
		text += fmt.Sprintf("%dM", int64(rest/time.Minute))
	}
	if rest%time.Minute != 0 {
		seconds := float64(rest%time.Minute) / float64(time.Second)
		text += strconv.FormatFloat(seconds, 'f', -1, 64) + "S"
	}
	return text
}
