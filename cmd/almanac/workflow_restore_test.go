package main

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestCancellingWorkflowSurvivesARestoreAndWakesWithTheClock(t *testing.T) {
	const month = 30 * 24 * time.Hour
	s, node := newShell(t), almanactest.Start(t)
	s.node = func() *almanactest.Server { return node }
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g")
	s.ok("event", "publish", "t", "x", "--id", "j", "--header", "task=almanac.workflow/order")
	untilMS := time.Now().Add(month).UnixMilli()
	suspend := &almanacv1.RecordWrite{
		Action:     almanacv1.RecordAction_RECORD_ACTION_SUSPEND,
		Suspension: &almanacv1.WorkflowSuspension{Steps: 1, Signals: 2, Cancelling: true, UntilMs: untilMS},
	}
	ref := client.EventRef{MessageID: "j"}
	for n := range 2 {
		check(node.Client().Events.SendSignal(t.Context(), "t", ref, "go", n))
	}
	s.attempt(&almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: "#0"}, suspend)
	check(node.Client().Events.Cancel(t.Context(), "t", ref))
	s.attempt(suspend)

	dir := t.TempDir()
	s.ok("backup", "create", dir, "--no-throttle")
	manifests, _ := filepath.Glob(filepath.Join(dir, "backups", "*.json"))
	if manifest, _ := os.ReadFile(manifests[0]); !strings.Contains(string(manifest), `"format":6`) {
		t.Errorf("0.2.0 would accept the manifest %s", manifest)
	}
	node = almanactest.Start(t)
	restored := s.run("restore", dir, "--topic", "t", "--no-throttle")
	if restored.code != 0 || !strings.Contains(restored.err, "outbox, replay it before you resume") {
		t.Errorf("the restore has the result %+v", restored)
	}
	s.ok("group", "resume", "t", "--group", "g")
	node.Advance(month + time.Hour)
	s.attempt()
	loaded, err := almanacv1.NewRecordsClient(node.Client().Conn()).Load(t.Context(),
		&almanacv1.RecordsLoadRequest{Topic: "t", Group: "g", Events: []*almanacv1.EventRef{{MessageId: "j"}}})
	check(loaded, err)
	if r := loaded.Records[0]; r.NowMs < untilMS || !r.Cancelling || len(r.Signals) != 2 {
		t.Errorf("after %d, the record is %v", untilMS, r)
	}
}

// No worker writes to either topic, so only the runs themselves can raise its feature level.
func TestCronRunsKeepTheirKeysAfterARestore(t *testing.T) {
	s := newShell(t)
	start := time.Date(2030, time.January, 1, 0, 0, 1, 0, time.UTC)
	node := almanactest.StartAt(t, start)
	s.node = func() *almanactest.Server { return node }
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "g")
	s.ok("schedule", "put", "t", "hourly", "--every", "1h", "--catch-up", "all")
	dir := t.TempDir()
	s.ok("backup", "create", dir, "--no-throttle")
	end := node.Advance(3 * time.Hour)
	want := keysOfDueJobs(t, node)

	node = almanactest.StartAt(t, end)
	s.ok("restore", dir, "--topic", "t", "--no-throttle")
	node.Advance(time.Minute)
	if got := keysOfDueJobs(t, node); len(got) != 3 || !slices.Equal(got, want) {
		t.Errorf("the restored runs have the keys %q, want the three keys %q", got, want)
	}
}

func keysOfDueJobs(t *testing.T, node *almanactest.Server) (keys []string) {
	t.Helper()
	conn := node.Client().Conn()
	ready := &almanacv1.JobSelector{States: []almanacv1.JobState{almanacv1.JobState_JOB_STATE_READY}}
	list, err := almanacv1.NewJobsClient(conn).List(t.Context(),
		&almanacv1.JobsListRequest{Topic: "t", Group: "g", Selector: ready})
	if err != nil {
		t.Fatal(err)
	}
	for _, job := range list.Jobs {
		events := []*almanacv1.EventRef{{Handle: job.Event.Position}}
		loaded, err := almanacv1.NewRecordsClient(conn).Load(t.Context(),
			&almanacv1.RecordsLoadRequest{Topic: "t", Group: "g", Events: events})
		if err != nil {
			t.Fatal(err)
		}
		keys = append(keys, loaded.Records[0].Key)
	}
	return keys
}
