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

// jobRecord is the record of an event's job in one group.
type jobRecord struct {
	*almanacv1.JobRecord
	group string
}

// readJobRecords returns the records that an event has in these groups.
func readJobRecords(
	ctx context.Context, c *client.Client, topic string, groups []string, ref client.EventRef,
) (records []jobRecord, err error) {
	for _, group := range groups {
		described, err := c.Records.Describe(ctx,
			&almanacv1.RecordsDescribeRequest{Topic: topic, Group: group, Event: refMessage(ref), Steps: true})
		switch r := (jobRecord{described, group}); {
		case client.ReasonOf(err) == client.ReasonNotFound: // The group was just deleted.
		case err != nil:
			return nil, err
		case r.hasDetails():
			records = append(records, r)
		}
	}
	return records, nil
}

// hasDetails reports whether the cluster knows more of the job than the event's state in its group.
func (r jobRecord) hasDetails() bool {
	return len(r.Steps) > 0 || len(r.Signals) > 0 || len(r.Progress) > 0 || len(r.Attempts) > 0 || r.Expired ||
		r.Status == almanacv1.JobStatus_JOB_STATUS_SUCCEEDED ||
		r.WaitsFor != almanacv1.WaitReason_WAIT_REASON_UNSPECIFIED
}

// summary returns the job's state, without its timeline.
func (r jobRecord) summary() *cli.Record {
	out := (&cli.Record{}).Str("group", r.group).Str("status", cli.EnumText(r.Status, "JOB_STATUS_"))
	if r.Cancelling {
		out.Shown("cancelling")
	}
	if r.Expired {
		out.Shown("expired: it could not start in time")
	}
	r.addWaitReason(out)
	var names, texts []string
	rows, _ := r.rows()
	for _, row := range rows {
		if row.isOpenWait() && r.Status < almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
			names = append(names, row.name)
			texts = append(texts, row.waitText())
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

// rows returns the job's steps, waits and signals, the oldest first.
func (r jobRecord) rows() (rows []*timelineRow, isWorkflow bool) {
	rows, isWorkflow = historyRows(r.JobRecord)
	entries := r.Signals
	if !isWorkflow {
		entries = slices.Concat(r.Steps, r.Signals)
	}
	received := map[int]bool{}
	for _, row := range rows {
		if row.signal != nil {
			received[int(*row.signal)] = true
		}
	}
	for i, s := range entries {
		rows = append(rows, &timelineRow{
			kind: r.kind(s), name: s.Name, state: cli.EnumText(r.state(s), "STEP_STATE_"),
			atMS: s.AtMs, untilMS: s.UntilMs, value: s.Value, unread: isWorkflow && !received[i],
		})
	}
	slices.SortStableFunc(rows, func(a, b *timelineRow) int { return cmp.Compare(a.atMS, b.atMS) })
	return rows, isWorkflow
}

func (r jobRecord) timeline() (records []*cli.Record) {
	rows, isWorkflow := r.rows()
	for _, row := range rows {
		records = append(records, row.record(isWorkflow))
	}
	return records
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
