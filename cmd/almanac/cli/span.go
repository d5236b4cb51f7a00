package cli

import (
	"strconv"
	"time"

	"github.com/spf13/pflag"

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
	text := ""
	for _, unit := range []struct {
		name string
		size time.Duration
	}{{"d", 24 * time.Hour}, {"h", time.Hour}, {"m", time.Minute}, {"s", time.Second}} {
		if n := d / unit.size; n > 0 {
			text += strconv.FormatInt(int64(n), 10) + unit.name
			d -= n * unit.size
		}
	}
	return text
}

// span implements a command-line flag that holds a duration. The help text formats the flag's
// default with SpanText.
type span time.Duration

// SpanVar adds a flag for a duration.
func SpanVar(flags *pflag.FlagSet, d *time.Duration, name string, value time.Duration, usage string) {
	*d = value
	flags.Var((*span)(d), name, usage)
}

// Set implements pflag.Value.
func (d *span) Set(s string) error { return (*userinput.Span)(d).Set(s) }

// String implements pflag.Value.
func (d *span) String() string { return SpanText(time.Duration(*d)) }

// Type implements pflag.Value.
func (d *span) Type() string { return "duration" }
