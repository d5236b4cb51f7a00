package events

import (
	"cmp"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/history"
)

// maxValueRunes limits the width of a value in the table of a timeline.
const maxValueRunes = 60

// timelineRow is a step, a wait or a signal of a job.
type timelineRow struct {
	kind, name, state string
	atMS, untilMS     int64
	value             []byte

	// Only the rows of a workflow have these fields.
	call     string  // as --from-step takes it
	signal   *uint32 // the index of the signal that the call has received
	unread   bool    // the row is a signal that no call has received
	endMS    int64
	attempts uint32 // those that have ended
	failure  *history.Failure
	children *history.Published
}

func (r *timelineRow) isOpenWait() bool { return r.state == "sleeping" || r.state == "waiting" }

func (r *timelineRow) waitText() string {
	what := r.kind
	if what == "wait" || what == "receive" {
		what = "signal"
	}
	text := what + " " + cli.Printable([]byte(r.name))
	if r.untilMS != 0 {
		text += " until " + cli.ClockText(r.untilMS, time.Local)
	}
	return text
}

func (r *timelineRow) record(isWorkflow bool) *cli.Record {
	until, duration := "-", "-"
	if r.untilMS != 0 {
		until = cli.ClockText(r.untilMS, time.Local)
	}
	if r.endMS != 0 {
		duration = (time.Duration(max(r.endMS-r.atMS, 0)) * time.Millisecond).String()
	}
	out := (&cli.Record{}).Num("at_ms", r.atMS).As("time", cli.ClockText(r.atMS, time.Local)).
		Str("kind", r.kind).Str("name", r.name)
	if kind, name := history.SplitCall(r.call); kind == history.KindReceive { // A rewind needs its counter.
		out.Shown(cli.Printable([]byte(name)))
	}
	out.Str("state", r.state)
	if r.unread {
		out.Shown("unread")
	}
	out.Num("until_ms", r.untilMS).As("until", until)
	if isWorkflow {
		out.Num("end_ms", r.endMS).As("duration", duration).Num("attempts", int64(r.attempts))
		if r.attempts == 0 {
			out.Shown("-")
		}
	}
	text, fields := r.outcome()
	if r.call != "" {
		fields.Str("call", r.call)
	}
	if r.unread {
		fields.Flag("unread", true)
	}
	return out.Column("value", text, fields)
}

// outcome returns the row's value, error or children, as text and as fields for JSON.
func (r *timelineRow) outcome() (string, *cli.Record) {
	fields := (&cli.Record{}).Bytes("value", r.value)
	if f := r.failure; f != nil {
		return shortValue([]byte(f.Message)), fields.Str("error_type", f.Type).Str("error", f.Message)
	}
	if c := r.children; c != nil && len(c.Hashes) > 0 {
		ids := make([]string, len(c.Hashes))
		for i := range ids {
			ids[i] = c.ID(i)
		}
		text := fmt.Appendf(nil, "%s to -%d in queue %s", ids[0], len(ids)-1, c.Queue)
		return cli.Printable(text), fields.Str("queue", c.Queue).Texts("children", ids, "")
	}
	return shortValue(r.value), fields
}

func shortValue(value []byte) string {
	text := []rune(cli.Printable(value))
	if len(text) > maxValueRunes {
		return string(text[:maxValueRunes]) + "..."
	}
	return cmp.Or(string(text), "-")
}
