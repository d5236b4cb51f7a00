package timetext

import (
	"regexp"
	"strings"
	"time"
)

// timeParts is the text of a time, divided into its parts.
type timeParts struct {
	day      []string // the words of the day, in lowercase
	clock    time.Time
	hasClock bool
	zone     []string // the UTC offsets, zone names and zone abbreviations after the time of day
}

// rewrites turn the notations of common programs into words that are separated by spaces. They
// apply in this order.
var rewrites = []struct {
	pattern *regexp.Regexp
	with    string
}{
	{regexp.MustCompile(` m=[+-][\d.]+$`), ""},                                               // Go's monotonic clock reading
	{regexp.MustCompile(`(GMT[+-]\d{4}) \(.*\)$`), "$1"},                                     // JavaScript's name of the zone
	{regexp.MustCompile(`^(\d\d)/(\pL{3})/(\d{4}):`), "$1 $2 $3 "},                           // the logs of web servers
	{regexp.MustCompile(`(?i)^(\d{4})(\d\d)(\d\d)t(\d\d)(\d\d)(\d\d)`), "$1-$2-$3 $4:$5:$6"}, // ISO 8601, basic
	{regexp.MustCompile(`(?i)^(\d{4})(\d\d)(\d\d)t(\d\d)(\d\d)`), "$1-$2-$3 $4:$5"},
	{regexp.MustCompile(`(?i)^(\d{4}-\d\d-\d\d)t`), "$1 "},
	{regexp.MustCompile(`(?i)(:\d\d(?:[.,]\d+)?|\d ?[ap]m)(z|utc|gmt|[+-]\d)`), "$1 $2"},
	{regexp.MustCompile(`(?i)(\d) ([ap]m)\b`), "$1$2"},
	{regexp.MustCompile(`(?i) at (\d)`), " $1"},
	{regexp.MustCompile(`\[`), " ["}, // RFC 9557, as in +01:00[Europe/Berlin]
}

func splitTime(s string) (parts timeParts) {
	text := strings.Join(strings.Fields(strings.ReplaceAll(s, ", ", " ")), " ")
	for _, r := range rewrites {
		text = r.pattern.ReplaceAllString(text, r.with)
	}
	for word := range strings.FieldsSeq(text) {
		lower := strings.ToLower(word)
		if clock, err := timeOfDay(lower); err == nil && !parts.hasClock {
			parts.clock, parts.hasClock = clock, true
		} else if parts.hasClock && zoneWord.MatchString(word) && !namesDay(lower) {
			parts.zone = append(parts.zone, word)
		} else {
			parts.day = append(parts.day, lower)
		}
	}
	return parts
}

// namesDay reports whether a word is part of a date. In capitals, it resembles a zone abbreviation.
func namesDay(word string) bool {
	_, isWeekday := weekday(word)
	_, notShort := time.Parse("Jan", word)
	_, notLong := time.Parse("January", word)
	return isWeekday || notShort == nil || notLong == nil || word == "today"
}

func timeOfDay(word string) (clock time.Time, err error) {
	for _, layout := range []string{"15:04", "15:04:05", "3pm", "3:04pm", "3:04:05pm"} {
		if clock, err = time.Parse(layout, word); err == nil {
			return clock, nil
		}
	}
	return clock, err
}
