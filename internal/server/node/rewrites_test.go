package node

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func (p *polled) rewind(id, step string) client.JobsChanged {
	p.t.Helper()
	result, err := p.Jobs.Change(p.ctx, &almanacv1.JobsChangeRequest{
		Topic: "t", Group: "g", Action: almanacv1.JobAction_JOB_ACTION_RETRY,
		Rewind: &almanacv1.JobRewind{FromStep: step, Event: workflowRef(id)},
	}, nil)
	p.check(result, err)
	return result
}

func (p *polled) signalAt(id string, sentMS int64) error {
	_, err := p.records().Signal(p.ctx, &almanacv1.RecordsSignalRequest{
		Topic: "t", Event: workflowRef(id), Name: "go",
		RequestId: &almanacv1.RequestId{ClientId: 1, Number: uint64(sentMS) << base.RequestBits},
	})
	return err
}

func TestRestartKeepsTheJobAndItsUnreadSignals(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{Mode: almanacv1.GroupMode_GROUP_MODE_ORDERED})
	first := p.startWorkflow("a")
	p.publishWorkflow("b") // It has the same ordering key, and must wait for all runs of "a".
	nowMS := p.summary("a").NowMs
	p.check(nil, p.signalAt("a", nowMS-1))
	p.check(nil, p.signalAt("a", nowMS))
	p.askToCancel("a")
	p.mustWrite(first, &almanacv1.RecordWrite{
		Action: almanacv1.RecordAction_RECORD_ACTION_RESTART, Value: []byte("next"),
		Restart: &almanacv1.WorkflowRestart{Steps: 1, Signals: []uint32{0}},
	})
	second := p.next("a")

	p.check(nil, p.signalAt("a", nowMS-1))
	if err := p.signalAt("a", nowMS-time.Hour.Milliseconds()); err == nil {
		t.Error("the node accepts a signal that it can no longer deduplicate")
	}
	if r := p.summary("a"); r.SignalCount != 1 || !r.Cancelling {
		t.Errorf("the restarted job is %v", r)
	}
	stale := p.write(&almanacv1.RecordWrite{DeliveryId: first.Id, Action: stepAction, Name: "#1"})[0]
	if stale.Outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_LATE {
		t.Errorf("a step of the earlier run has the result %v", stale)
	}
	p.mustWrite(second, &almanacv1.RecordWrite{Action: cancelAction})
	p.next("b")
}

// All entries change, so the command is as large as a history.
func TestRewindRewritesALargeHistoryOnceItsJobIsDead(t *testing.T) {
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{})
	p.publishWorkflow("a")
	d := p.next("a")
	entries := []string{`{"version":1,"notBefore":{"step x":1},"began":[{"call":"step x","at":1}]}`}
	for range timeline.MaxRecordBytes/timeline.MaxValueBytes - 1 {
		entries = append(entries, `{"version":1,"padding":"`+strings.Repeat("x", timeline.MaxValueBytes-30)+`"}`)
	}
	for n, entry := range entries {
		p.mustWrite(d, &almanacv1.RecordWrite{Action: stepAction, Name: history.EntryName(n), Value: []byte(entry)})
	}
	if got := p.rewind("a", "x"); got.Left["running"] != 1 {
		t.Fatalf("the rewind of a running job has the result %+v", got)
	}
	p.update(d, "GIVE_UP", 0)
	if got := p.rewind("a", "x"); got.Changed != 1 {
		t.Fatalf("the rewind has the result %+v", got)
	}
	p.mustWrite(p.next("a"), &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_FINISH})
	if got := p.rewind("a", "x"); got.Left["succeeded"] != 1 {
		t.Errorf("the rewind of a succeeded job has the result %+v", got)
	}
}

func TestAuditRecordsOnlyTheRetriesThatRewind(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.Audit = filepath.Join(t.TempDir(), "audit")
	n := start(t, o)
	p := &polled{
		Client: connect(t, n), node: n, t: t, ctx: poll.Context(t, time.Minute),
		events: almanacv1.NewEventsClient(rawConnection(t, n.Address())),
	}
	p.check(p.Events.CreateTopic(p.ctx, "t", client.TopicOptions{}))
	p.check(p.Groups.Create(p.ctx, &almanacv1.GroupsCreateRequest{Topic: "t", Group: "g"}))
	p.publishWorkflow("a")
	d := p.next("a")
	entry := []byte(`{"version":1,"began":[{"call":"step ship","at":1}]}`)
	p.mustWrite(d, &almanacv1.RecordWrite{Action: stepAction, Name: "#0", Value: entry})
	p.update(d, "GIVE_UP", 0)
	request := &almanacv1.JobsChangeRequest{
		Topic: "t", Group: "g", Action: almanacv1.JobAction_JOB_ACTION_RETRY,
		Selector: &almanacv1.JobSelector{States: []almanacv1.JobState{almanacv1.JobState_JOB_STATE_DEAD}},
		Rewind:   &almanacv1.JobRewind{FromStep: "ship"}, DryRun: true,
	}
	p.check(p.Jobs.Change(p.ctx, request, nil))
	request.Rewind, request.DryRun = nil, false
	p.check(p.Jobs.Change(p.ctx, request, nil))
	p.rewind("a", "unknown")
	p.rewind("a", "ship")
	stop(n)

	text, err := os.ReadFile(o.Audit)
	p.check(text, err)
	if strings.Count(string(text), "Jobs/Change") != 1 || !strings.Contains(string(text), `"ship"`) {
		t.Errorf("the audit log is %s", text)
	}
}
