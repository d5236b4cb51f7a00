package cli

import (
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

// SpanText formats a duration in a readable form, such as "1d12h". timetext.ParseSpan can parse
// the result.
func SpanText(d time.Duration) string {
	switch {
	case d < time.Second:
		return d.Round(time.Millisecond).String()
	case d < time.Minute:
		return strconv.FormatFloat(d.Round(100*time.Millisecond).Seconds(), 'f', -1, 64) + "s"
	}
	d = d.Round(time.Second)
	var text strings.Builder
	for _, unit := range []struct {
		name string
		size time.Duration
	}{{"d", 24 * time.Hour}, {"h", time.Hour}, {"m", time.Minute}, {"s", time.Second}} {
		if n := d / unit.size; n > 0 {
			text.WriteString(strconv.FormatInt(int64(n), 10) + unit.name)
			d -= n * unit.size
		}
	}
	return text.String()
}

// span implements a command-line flag that holds a duration. The help text formats the flag's
// default with SpanText.
type span struct {
	value     *time.Duration
	keepsData bool
}

// SpanVar adds a flag for a duration.
func SpanVar(flags *pflag.FlagSet, d *time.Duration, name string, value time.Duration, usage string) {
	*d = value
	flags.Var(&span{value: d}, name, usage)
}

// RetentionVar is like SpanVar, for a duration after which data is deleted. See CheckRetention.
func RetentionVar(flags *pflag.FlagSet, d *time.Duration, name string, value time.Duration, usage string) {
	*d = value
	flags.Var(&span{value: d, keepsData: true}, name, usage)
}

// Set implements pflag.Value.
func (d *span) Set(s string) error {
	if d.keepsData {
		if err := CheckRetention(s); err != nil {
			return err
		}
	}
	return (*userinput.Span)(d.value).Set(s)
}

// String implements pflag.Value.
func (d *span) String() string { return SpanText(*d.value) }

// Type implements pflag.Value.
func (d *span) Type() string { return "duration" }

// maybeMonths matches a number with the unit m that stands alone, or before days or weeks.
var maybeMonths = regexp.MustCompile(`^\+?([0-9.]+) ?m( ?[0-9.]+ ?[dw].*)?$`)

// CheckRetention rejects a duration such as "6m", after which data is to be deleted. Other tools
// read it as months there, and the mistake would only show when the data is gone.
func CheckRetention(text string) error {
	match := maybeMonths.FindStringSubmatch(strings.TrimSpace(text))
	if match == nil {
		return nil
	}
	n, err := strconv.ParseFloat(match[1], 64)
	if err != nil || n == 0 {
		return nil
	}
	// The longest month ensures that the suggestion never deletes data early.
	return fault.New(fault.Invalid, "it is ambiguous, because m can mean minutes or months").
		WithRemedy("write %smin%s for minutes, or %.0fd%[2]s for months", match[1], match[2], math.Ceil(31*n))
}
