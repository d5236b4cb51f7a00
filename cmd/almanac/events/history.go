package events

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/history"
)

// historyReader turns the entries of a workflow's history into one row for each call.
type historyReader struct {
	rows []*timelineRow
	open map[string]*timelineRow // by call
}

// historyRows returns false unless the record's steps are a history of a known version.
func historyRows(record *almanacv1.JobRecord) ([]*timelineRow, bool) {
	h := historyReader{open: map[string]*timelineRow{}}
	for n, step := range record.Steps {
		entry, err := history.Decode(step.Value)
		if err != nil || step.Name != history.EntryName(n) {
			return nil, false
		}
		h.read(entry, step.AtMs)
	}
	for _, row := range h.open {
		if row.state == "retrying" {
			row.attempts += record.Failures
		}
		if record.Status >= almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
			row.state = "unfinished"
		}
	}
	return h.rows, len(record.Steps) > 0
}

func (h *historyReader) read(entry *history.Entry, atMS int64) {
	if r := entry.Restart; r != nil {
		h.rows = append(h.rows,
			&timelineRow{atMS: atMS, kind: "restart", name: fmt.Sprint("run ", r.Run), state: "done", value: r.Args})
	}
	if r := entry.Rewound; r != nil {
		h.rows = append(h.rows, &timelineRow{
			atMS: atMS, kind: "rewind", name: r.From, state: "done", value: []byte(strings.Join(r.Discarded, ", ")),
		})
	}
	for _, b := range entry.Began {
		if kind, _ := history.SplitCall(b.Call); kind != history.KindChanged {
			h.row(b.Call, b.At).untilMS = b.Until
		}
	}
	if p := entry.Published; p != nil {
		h.row(p.Call, atMS).children = p
	}
	for _, call := range slices.Sorted(maps.Keys(entry.Retrying)) {
		row := h.row(call, atMS)
		row.state, row.attempts = "retrying", entry.Retrying[call]
	}
	for _, o := range entry.Outcomes {
		if o.Cancel {
			h.cancel(o.End)
		} else {
			h.end(&o)
		}
	}
}

// row returns the row of an open call. A step that a retry of a dead job repeats gets a new one.
func (h *historyReader) row(call string, atMS int64) *timelineRow {
	if row := h.open[call]; row != nil {
		return row
	}
	kind, name := history.SplitCall(call)
	row := &timelineRow{atMS: atMS, call: call, kind: string(kind), name: name, state: "started"}
	switch kind {
	case history.KindSleep:
		row.state = "sleeping"
	case history.KindChildren:
		row.state = "waiting"
	case history.KindReceive:
		row.state = "waiting"
		row.name = strings.TrimSuffix(strings.TrimRight(name, "0123456789"), " ")
	}
	h.open[call] = row
	h.rows = append(h.rows, row)
	return row
}

func (h *historyReader) end(o *history.Outcome) {
	row := h.row(o.Call, cmp.Or(o.Start, o.End))
	delete(h.open, o.Call)
	row.endMS, row.value = o.End, o.Value
	if o.Start != 0 {
		row.attempts = max(o.Attempts, 1)
	}
	switch kind := history.Kind(row.kind); {
	case o.Error != nil:
		row.state, row.failure = "failed", o.Error
	case o.Signal != nil:
		row.state = "signalled"
		row.signal = o.Signal
	case kind == history.KindReceive:
		row.state = "timed_out"
	case kind == history.KindSleep:
		row.state = "slept"
	default:
		row.state = "done"
	}
}

func (h *historyReader) cancel(atMS int64) {
	for _, row := range h.open {
		row.state, row.endMS = "cancelled", atMS
	}
	clear(h.open)
}
