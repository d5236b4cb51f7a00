package events

import (
	"cmp"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

var waitReasons = map[almanacv1.WaitReason]string{
	almanacv1.WaitReason_WAIT_REASON_DUE_TIME:          "it is not due yet",
	almanacv1.WaitReason_WAIT_REASON_BACKOFF:           "it has failed, and waits for its next attempt",
	almanacv1.WaitReason_WAIT_REASON_SNOOZE:            "it sleeps, waits or was snoozed",
	almanacv1.WaitReason_WAIT_REASON_PAUSE:             "the group is paused",
	almanacv1.WaitReason_WAIT_REASON_DEAD_KEY:          "a dead job blocks its key; retry or purge that job",
	almanacv1.WaitReason_WAIT_REASON_NO_WORKER:         "no worker is connected",
	almanacv1.WaitReason_WAIT_REASON_KEY:               "other jobs with its key come first",
	almanacv1.WaitReason_WAIT_REASON_SAME_ID:           "an earlier job with its ID has not ended",
	almanacv1.WaitReason_WAIT_REASON_RATE_LIMIT:        "the group has reached its rate limit",
	almanacv1.WaitReason_WAIT_REASON_CONCURRENCY_LIMIT: "the group has reached its limit of jobs in flight",
	almanacv1.WaitReason_WAIT_REASON_CAPACITY:          "delivery lacks capacity; see `almanac group describe`",
	almanacv1.WaitReason_WAIT_REASON_BUSY_WORKERS:      "the workers are busy with other jobs",
}

// addWaitReason adds why the job is not running, and until when, if the cluster knows that.
func (r jobRecord) addWaitReason(out *cli.Record) {
	if r.WaitsFor == almanacv1.WaitReason_WAIT_REASON_UNSPECIFIED {
		return
	}
	name := cli.EnumText(r.WaitsFor, "WAIT_REASON_")
	out.Str("wait_reason", name).As("waits because", cmp.Or(waitReasons[r.WaitsFor], name))
	if r.NextMs != 0 {
		out.Num("next_ms", r.NextMs).As("ready by", cli.ClockText(r.NextMs, time.Local))
	}
}

// attempts returns the job's attempts, the oldest first.
func (r jobRecord) attempts() (records []*cli.Record) {
	for _, a := range r.Attempts {
		records = append(records, attemptRecord(a, r.NowMs))
	}
	return records
}

func attemptRecord(a *almanacv1.JobAttempt, nowMS int64) *cli.Record {
	endMS := a.EndedMs
	if a.Outcome == almanacv1.AttemptOutcome_ATTEMPT_OUTCOME_RUNNING {
		endMS = nowMS
	}
	started, duration := "-", "-"
	if a.StartedMs != 0 {
		started = cli.ClockText(a.StartedMs, time.Local)
	}
	if a.StartedMs != 0 && endMS != 0 {
		duration = (time.Duration(max(endMS-a.StartedMs, 0)) * time.Millisecond).String()
	} else if a.EndedMs != 0 {
		duration = "until " + cli.ClockText(a.EndedMs, time.Local)
	}
	out := (&cli.Record{}).Str("outcome", cli.EnumText(a.Outcome, "ATTEMPT_OUTCOME_")).Named("attempt")
	out.Num("started_ms", a.StartedMs).As("started", started)
	out.Num("ended_ms", a.EndedMs).As("duration", duration)
	out.Str("worker", a.Worker).Shown(cmp.Or(cli.Printable([]byte(a.Worker)), "-"))
	return out.Str("error", a.Error).Shown(cmp.Or(shortValue([]byte(a.Error)), "-"))
}
