//go:build e2e

package e2e

import (
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestSleepingJobSurvivesBackupAndRestore(t *testing.T) {
	t.Parallel()
	c, dir := start(t, 1), t.TempDir()
	ctx, conn := poll.Context(t, 2*time.Minute), c.Client.Conn()
	records := almanacv1.NewRecordsClient(conn)
	// run receives the job, and makes the writes one after another.
	run := func(topic, want string, writes ...*almanacv1.RecordWrite) {
		t.Helper()
		r, err := almanacv1.NewEventsClient(conn).Receive(ctx, &almanacv1.ReceiveRequest{Topic: topic, Group: "g"})
		if len(r.GetEvents()) == 0 {
			t.Fatalf("%s has no job: %v", topic, err)
		}
		for i, outcome := range strings.Fields(want) {
			writes[i].DeliveryId = r.Events[0].Id
			got, err := records.Write(ctx,
				&almanacv1.RecordsWriteRequest{Topic: topic, Group: "g", Writes: writes[i : i+1]})
			if err != nil || got.Results[0].Outcome.String() != "RECORD_OUTCOME_"+outcome {
				t.Fatalf("%v: %v, %v; want %s", writes[i], got, err, outcome)
			}
		}
	}
	step := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_STEP, Name: "create"}
	wait := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_WAIT, Name: "paid"}
	suspend := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND, Awaited: []string{"paid"}}

	c.mustRun("topic", "create", "t", "--partitions", "1")
	c.mustRun("event", "publish", "t", "x", "--id", "17")
	run("t", "DONE WAITING DONE", step, wait, suspend)
	c.mustRun("backup", "create", dir)
	c.mustRun("restore", dir, "--topic", "t=copy")
	c.mustRun("group", "resume", "copy", "--group", "g")
	signal := &almanacv1.RecordsSignalRequest{Topic: "copy", Event: &almanacv1.EventRef{MessageId: "17"}, Name: "paid"}
	if _, err := records.Signal(ctx, signal); err != nil {
		t.Fatal(err)
	}
	run("copy", "DUPLICATE SIGNALLED", step, wait)
}
