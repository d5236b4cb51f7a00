package cli

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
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
	value *time.Duration
	typed string
}

// SpanVar adds a flag for a duration.
func SpanVar(flags *pflag.FlagSet, d *time.Duration, name string, value time.Duration, usage string) {
	*d = value
	flags.Var(&span{value: d}, name, usage)
}

// Set implements pflag.Value.
func (d *span) Set(s string) error {
	d.typed = s
	return (*userinput.Span)(d.value).Set(s)
}

// String implements pflag.Value.
func (d *span) String() string { return SpanText(*d.value) }

// Type implements pflag.Value.
func (d *span) Type() string { return "duration" }

var fewMinutes = regexp.MustCompile(`^\s*([1-9]|1[0-9]|2[0-4]|36|48) ?m\s*$`)

// MayMeanMonths reports whether a duration, such as "6m", is a usual number of months.
func MayMeanMonths(typed string) bool { return fewMinutes.MatchString(typed) }

// NoteMinutes warns about each of the flags whose minutes may have been meant as months, and
// reports whether there is one. It suits the flags of SpanVar that say how long data is kept.
func (a *App) NoteMinutes(flags *pflag.FlagSet, names ...string) (found bool) {
	for _, name := range names {
		d := flags.Lookup(name).Value.(*span)
		if !MayMeanMonths(d.typed) {
			continue
		}
		n := int(d.value.Minutes())
		a.Note(fmt.Sprintf("in --%s %dm, m means minutes; write %dd for months, or %dmin to avoid this warning",
			name, n, 31*n, n))
		found = true
	}
	return found
}
