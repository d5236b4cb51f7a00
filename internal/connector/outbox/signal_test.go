package outbox

import (
	"errors"
	"maps"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// signals returns the signals of a job with the ordering key "k".
func (f *fixture) signals(topic, id string) []*almanacv1.JobStep {
	f.t.Helper()
	subscription, err := f.client.Events.Subscribe(f.ctx, client.SubscribeOptions{Topic: topic, Group: "workers"})
	check(f.t, err)
	defer subscription.Close(f.ctx)
	record, err := f.client.Records.Describe(f.ctx, &almanacv1.RecordsDescribeRequest{
		Topic: topic, Group: "workers", Steps: true,
		Event: &almanacv1.EventRef{MessageId: id, OrderingKey: []byte("k")},
	})
	check(f.t, err)
	return record.Signals
}

// wantSignals checks the names and values of a job's signals.
func (f *fixture) wantSignals(topic, id string, want map[string]string) {
	f.t.Helper()
	got := make(map[string]string)
	for _, signal := range f.signals(topic, id) {
		got[signal.Name] = string(signal.Value)
	}
	if !maps.Equal(got, want) {
		f.t.Errorf("the job %s has the signals %q, want %q", id, got, want)
	}
}

func TestSignalsFollowTheirPublish(t *testing.T) {
	f := newFixture(t)
	f.createTopic("orders", client.TopicOptions{Partitions: 8})
	check(t, f.execAs("shop", `BEGIN;
		SELECT almanac.publish('orders', '', id => 'due', key => 'k');
		SELECT almanac.publish('orders', '', id => 'pending', key => 'k', delay => '1 hour');
		SELECT almanac.signal('orders', 'due', 'paid', '{"b":  "<é\u0000", "a": 1.0}', 'k');
		SELECT almanac.signal('orders', 'due', 'paid', '"second"', 'k');
		SELECT almanac.signal('orders', 'due', 'empty', key => 'k');
		SELECT almanac.signal('orders', 'pending', 'null', 'null', 'k');
		COMMIT;
		BEGIN; SELECT almanac.signal('orders', 'due', 'rolled back', key => 'k'); ROLLBACK`))
	f.drain("orders")
	f.wantSignals("orders", "due", map[string]string{"paid": `{"b":  "<é\u0000", "a": 1.0}`, "empty": ""})
	f.wantSignals("orders", "pending", map[string]string{"null": "null"})
	f.await("SELECT error FROM almanac.outbox_failures")
}

// A job ignores a repeated signal, so the test gives the ID to a new job, which would accept it.
func TestSignalIsAppliedOnce(t *testing.T) {
	f := newFixture(t)
	const publish = "SELECT almanac.publish('jobs', '', id => 'a', key => 'k', replace => true)"
	f.exec(publish)
	f.drain("jobs")
	f.exec("SELECT almanac.signal('jobs', 'a', 'paid', '1', 'k')")
	err := f.interruptBatch(func() {
		f.drain("jobs")
		f.wantSignals("jobs", "a", map[string]string{"paid": "1"})
		f.exec(publish)
		f.drain("jobs")
	})
	if !errors.Is(err, errSuperseded) {
		t.Errorf("the frozen relay got %v", err)
	}
	f.wantSignals("jobs", "a", nil)
}

func TestWorkflowGetsItsSignalsOnceAndInOrderAfterARefusedReplacement(t *testing.T) {
	f := newFixture(t)
	for _, name := range []string{"chat", "other"} {
		f.exec(`SELECT almanac.publish('jobs', '', id => 'a', key => 'k', replace => true,
			headers => '{"task": "almanac.workflow/` + name + `"}')`)
	}
	f.drain("jobs")
	f.await("SELECT id FROM almanac.outbox_failures WHERE error ~ 'task'", "a")
	f.exec("SELECT almanac.signal('jobs', 'a', 'say', n::text::json, 'k') FROM generate_series(1, 3) n")
	if err := f.interruptBatch(func() { f.drain("jobs") }); !errors.Is(err, errSuperseded) {
		t.Errorf("the frozen relay got %v", err)
	}
	var got string
	for _, signal := range f.signals("jobs", "a") {
		got += signal.Name + string(signal.Value)
	}
	if got != "say1say2say3" {
		t.Errorf("the workflow has the signals %s", got)
	}
}

func TestRefusedSignalsBlockNothingAndCanBeResubmitted(t *testing.T) {
	f := newFixture(t)
	f.createTopic("reminders", client.TopicOptions{})
	f.exec(`
		SELECT almanac.signal('reminders', 'early', 'paid', '"é"', 'k');
		SELECT almanac.signal('reminders', 'early', 'empty', key => 'k');
		SELECT almanac.publish('reminders', '', id, 'k') FROM unnest(ARRAY['early', 'cancelled', 'full']) id;
		SELECT almanac.cancel('reminders', 'cancelled', 'k');
		SELECT almanac.signal('reminders', 'cancelled', 'late', key => 'k');
		SELECT almanac.signal('reminders', 'full', n::text, repeat('1', 260000)::json, 'k') FROM generate_series(1, 17) n`)
	f.drain("reminders")
	const failures = "SELECT id FROM almanac.outbox_failures ORDER BY seq"
	f.await(failures, "early", "early", "cancelled", "full")

	f.exec(example(t, "sql", "operation = 'signal'"))
	f.drain("reminders")
	f.await(failures, "cancelled", "full")
	f.wantSignals("reminders", "early", map[string]string{"paid": `"é"`, "empty": ""})
}

func TestLateSignalFailsOnlyItsOwnRow(t *testing.T) {
	f := newFixture(t)
	f.exec(`
		SELECT almanac.publish('jobs', '', id, 'k') FROM unnest(ARRAY['ended', 'waiting']) id;
		SELECT almanac.cancel('jobs', 'ended', 'k')`)
	f.drain("jobs")
	f.exec(`
		SELECT almanac.publish('jobs', '', 'new', 'k');
		SELECT almanac.signal('jobs', id, 'paid', '1', 'k') FROM unnest(ARRAY['ended', 'waiting', 'new']) id`)
	f.drain("jobs")
	f.await("SELECT id FROM almanac.outbox_failures WHERE error ~ 'has ended'", "ended")
	f.wantSignals("jobs", "waiting", map[string]string{"paid": "1"})
	f.wantSignals("jobs", "new", map[string]string{"paid": "1"})
}

func TestOlderRelayKeepsSignalsForResubmission(t *testing.T) {
	tier.Long(t)
	d := newDeployment(t)
	d.binary = proctest.BuildRelease(t, "df54e383") // 0.2.0
	d.createTopic("reminders", client.TopicOptions{})
	d.exec("DROP SCHEMA almanac CASCADE")
	d.psql(d.almanac("outbox", "schema") + example(t, "sql", "GRANT") + Schema)
	check(t, d.execAs("shop", `
		SELECT almanac.publish('reminders', 'before', 'a', 'k');
		SELECT almanac.signal('reminders', 'a', 'paid', '1', 'k');
		SELECT almanac.publish('reminders', 'after', 'b', 'k')`))
	old := d.startRelay(d.url("relay"))
	d.await(waitingTopics)
	check(t, old.Stop(d.ctx))
	d.wantPayloads("reminders", "before", "after")
	d.wantSignals("reminders", "a", nil)
	d.await(`SELECT id FROM almanac.outbox_failures WHERE error ~ 'unknown operation "signal"'`, "a")

	d.exec(example(t, "sql", "operation = 'signal'"))
	d.relay = d.newRelay(d.client)
	d.drain("reminders")
	d.wantSignals("reminders", "a", map[string]string{"paid": "1"})
}
