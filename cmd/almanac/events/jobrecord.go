package events

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// maxValueRunes limits the width of a value in the table of a timeline.
const maxValueRunes = 60

// jobRecord is the record of an event's job in one group.
type jobRecord struct {
	*almanacv1.JobRecord
	group string
}

// readJobRecords returns the records that an event has in these groups.
func readJobRecords(
	ctx context.Context, c *client.Client, topic string, groups []string, ref client.EventRef,
) (records []jobRecord, err error) {
	if belowLevel(ctx, c, recordsLevel) {
		return nil, nil
	}
	for _, group := range groups {
		described, err := c.Records.Describe(ctx,
			&almanacv1.RecordsDescribeRequest{Topic: topic, Group: group, Event: refMessage(ref), Steps: true})
		switch r := (jobRecord{described, group}); {
		case client.ReasonOf(err) == client.ReasonUnimplemented:
			return nil, nil
		case client.ReasonOf(err) == client.ReasonNotFound: // The group was just deleted.
		case err != nil:
			return nil, err
		case r.stored():
			records = append(records, r)
		}
	}
	return records, nil
}

// stored reports whether the job has a record. Describe also returns the status of other jobs.
func (r jobRecord) stored() bool {
	return len(r.Steps) > 0 || len(r.Signals) > 0 || len(r.Progress) > 0 ||
		r.Status == almanacv1.JobStatus_JOB_STATUS_SUCCEEDED
}

// summary returns the job's state, without its timeline.
func (r jobRecord) summary() *cli.Record {
	out := (&cli.Record{}).Str("group", r.group).Str("status", cli.EnumText(r.Status, "JOB_STATUS_"))
	var names, texts []string
	for _, s := range r.Steps {
		if r.waitsFor(s) {
			names = append(names, s.Name)
			texts = append(texts, waitText(s))
		}
	}
	if len(names) > 0 {
		out.Texts("waits_for", names, "").Shown(strings.Join(texts, ", "))
	}
	if r.EndedMs != 0 {
		out.Num("ended_ms", r.EndedMs).As("ended", cli.ClockText(r.EndedMs, time.Local))
	}
	if r.Error != "" {
		out.Str("error", r.Error)
	}
	if len(r.Progress) > 0 {
		out.Bytes("progress", r.Progress)
	}
	if r.Result != nil {
		out.Bytes("result", r.Result)
	}
	return out
}

// state returns a step's current state. The stored state of a sleep or a wait only changes when the
// job next runs.
func (r jobRecord) state(s *almanacv1.JobStep) almanacv1.StepState {
	elapsed := s.UntilMs != 0 && s.UntilMs <= cmp.Or(r.EndedMs, r.NowMs)
	endsWait := func(signal *almanacv1.JobStep) bool {
		return signal.Name == s.Name && (s.UntilMs == 0 || signal.AtMs <= s.UntilMs)
	}
	switch waiting := s.State == almanacv1.StepState_STEP_STATE_WAITING; {
	case waiting && slices.ContainsFunc(r.Signals, endsWait):
		return almanacv1.StepState_STEP_STATE_SIGNALLED
	case waiting && elapsed:
		return almanacv1.StepState_STEP_STATE_TIMED_OUT
	case s.State == almanacv1.StepState_STEP_STATE_SLEEPING && elapsed:
		return almanacv1.StepState_STEP_STATE_SLEPT
	}
	return s.State
}

func (r jobRecord) waitsFor(s *almanacv1.JobStep) bool {
	state := r.state(s)
	open := state == almanacv1.StepState_STEP_STATE_SLEEPING || state == almanacv1.StepState_STEP_STATE_WAITING
	return open && r.Status < almanacv1.JobStatus_JOB_STATUS_SUCCEEDED
}

func waitText(s *almanacv1.JobStep) string {
	text := "signal "
	if s.State == almanacv1.StepState_STEP_STATE_SLEEPING {
		text = "sleep "
	}
	text += cli.Printable([]byte(s.Name))
	if s.UntilMs != 0 {
		text += " until " + cli.ClockText(s.UntilMs, time.Local)
	}
	return text
}

// timeline returns a row for each step, sleep, wait and signal, the oldest first.
func (r jobRecord) timeline() (rows []*cli.Record) {
	entries := slices.Concat(r.Steps, r.Signals)
	slices.SortStableFunc(entries, func(a, b *almanacv1.JobStep) int { return cmp.Compare(a.AtMs, b.AtMs) })
	for _, s := range entries {
		until := "-"
		if s.UntilMs != 0 {
			until = cli.ClockText(s.UntilMs, time.Local)
		}
		rows = append(rows, (&cli.Record{}).
			Num("at_ms", s.AtMs).As("time", cli.ClockText(s.AtMs, time.Local)).
			Str("kind", r.kind(s)).
			Str("name", s.Name).
			Str("state", cli.EnumText(r.state(s), "STEP_STATE_")).
			Num("until_ms", s.UntilMs).As("until", until).
			Bytes("value", s.Value).Shown(shortValue(s.Value)))
	}
	return rows
}

func (r jobRecord) kind(s *almanacv1.JobStep) string {
	switch {
	case slices.Contains(r.Signals, s):
		return "signal"
	case s.State == almanacv1.StepState_STEP_STATE_DONE:
		return "step"
	case s.State == almanacv1.StepState_STEP_STATE_SLEEPING, s.State == almanacv1.StepState_STEP_STATE_SLEPT:
		return "sleep"
	}
	return "wait"
}

func shortValue(value []byte) string {
	text := []rune(cli.Printable(value))
	if len(text) > maxValueRunes {
		return string(text[:maxValueRunes]) + "..."
	}
	return cmp.Or(string(text), "-")
}
