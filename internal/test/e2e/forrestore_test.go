//go:build e2e

package e2e

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/almanactest"
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func startForRestore(t *testing.T) *cluster {
	t.Helper()
	c := layOut(t, 1, "--for-restore")
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	c.Healthy(1)
	return c
}

// wantFailure runs a command that must fail, and must print the given text.
func (c *cluster) wantFailure(text string, args ...string) {
	c.t.Helper()
	if a := c.cli(args...); a.code == 0 || !strings.Contains(a.out+a.err, text) {
		c.t.Fatalf("%v exited with %d, want a failure with %q:\n%s%s", args, a.code, text, a.out, a.err)
	}
}

func TestForRestoreAcceptsBackupFromFuture(t *testing.T) {
	t.Parallel()
	c, dir := startForRestore(t), t.TempDir()
	future := almanactest.Start(t)
	future.Advance(24 * time.Hour)
	if _, err := future.Client().KV.Put(t.Context(), []byte("k"), []byte("old")); err != nil {
		t.Fatal(err)
	}
	if a := run(t, time.Minute, "", binary, "backup", "create", dir, "--endpoints", future.Endpoint()); a.code != 0 {
		t.Fatal(a.err)
	}

	start(t, 1).wantFailure("--for-restore", "restore", dir, "--yes")
	c.mustRun("restore", dir, "--dry-run")
	c.wantFailure("requires --yes", "restore", dir)
	c.wantFailure("waits for a restore", "cluster", "status", "--check")
	c.mustRun("restore", dir, "--yes")

	c.mustRun("kv", "put", "k", "new")
	if got := c.mustRun("kv", "get", "k"); !strings.Contains(got, "new") {
		t.Errorf("the restored version hides a later write: %q", got)
	}
	poll.Until(t, 20*time.Second, "the status to report the lead", func(context.Context) string {
		if a := c.cli("cluster", "status"); !strings.Contains(a.out, "ahead of its clocks") {
			return a.out + a.err
		}
		return ""
	})
}

func TestRestoreFencesDeliveriesOfLostCluster(t *testing.T) {
	t.Parallel()
	lost, dir := start(t, 1), t.TempDir()
	ctx := poll.Context(t, time.Minute)
	receive := func(c *cluster) (deliveryID string) {
		t.Helper()
		request := &almanacv1.ReceiveRequest{Topic: "t", Group: "g"}
		r, err := almanacv1.NewEventsClient(c.Client.Conn()).Receive(ctx, request)
		if len(r.GetEvents()) == 0 {
			t.Fatalf("no event was delivered: %v", err)
		}
		return r.Events[0].Id
	}
	lost.mustRun("topic", "create", "t", "--partitions", "1")
	lost.mustRun("event", "publish", "t", "x")
	old := receive(lost)
	lost.mustRun("backup", "create", dir)

	c := startForRestore(t)
	c.mustRun("restore", dir)
	ack := &almanacv1.DeliveryUpdate{Id: old, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK}
	r, err := almanacv1.NewEventsClient(c.Client.Conn()).UpdateDeliveries(ctx,
		&almanacv1.UpdateDeliveriesRequest{Topic: "t", Group: "g", Updates: []*almanacv1.DeliveryUpdate{ack}})
	if err != nil || r.Results[0].Outcome != almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED {
		t.Fatalf("the ack from the lost cluster: %v, %v", r, err)
	}
	c.wantFailure("cannot be combined", "group", "resume", "t", "--all")
	c.mustRun("group", "resume", "--all")
	receive(c)

	// After an abort, an application can create its topic, as in a cluster without the flag.
	used := startForRestore(t)
	used.mustRun("restore", "--abort")
	used.mustRun("topic", "create", "t")
	used.wantFailure("an application has used it before the restore", "restore", dir)
}

func TestForRestoreConfirmsIncompleteRestore(t *testing.T) {
	t.Parallel()
	lost, dir := start(t, 1), t.TempDir()
	lost.mustRun("topic", "create", "t", "--partitions", "1")
	lost.mustRun("user", "add", "ann", "view")
	lost.mustRun("backup", "create", dir)

	c := startForRestore(t)
	c.wantFailure("add --users", "restore", dir)
	c.wantFailure("omit --keyspace and --topic", "restore", dir, "--users", "--topic", "t")
	c.mustRun("restore", dir, "--dry-run")
	c.wantFailure("waits for a restore", "cluster", "status", "--check")
	a := c.cli("restore", dir, "--topic", "t", "--yes")
	beforeReplay, _, _ := strings.Cut(a.err, "outbox, replay it")
	if a.code != 0 || !strings.Contains(a.err, "no longer waits") || strings.Contains(beforeReplay, "resume") {
		t.Errorf("the confirmed restore exited with %d:\n%s", a.code, a.err)
	}
}
