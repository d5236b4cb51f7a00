package outbox

import (
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
)

const (
	backUpTables = `CREATE TABLE saved_rows AS TABLE almanac.outbox;
		CREATE TABLE saved_topics AS TABLE almanac.outbox_topics`
	restoreTables = `TRUNCATE almanac.outbox, almanac.outbox_topics;
		INSERT INTO almanac.outbox OVERRIDING SYSTEM VALUE TABLE saved_rows;
		INSERT INTO almanac.outbox_topics TABLE saved_topics;
		SELECT setval('almanac.outbox_seq_seq', max(seq)) FROM saved_rows`
)

func (f *fixture) relayJob(payload string) {
	f.exec("SELECT almanac.publish('jobs', $1)", payload)
	f.drain("jobs")
}

func (f *fixture) adopt(discard bool, want ...string) []Adoption {
	f.t.Helper()
	adopted, err := f.relay.Adopt(f.ctx, discard)
	var topics []string
	for _, a := range adopted {
		topics = append(topics, a.Topic)
	}
	if err != nil || !slices.Equal(topics, want) {
		f.t.Fatalf("adopted %q, want %q: %v", topics, want, err)
	}
	return adopted
}

func (f *fixture) advanceRelay(d time.Duration) {
	now := f.relay.now().Add(d)
	f.relay.now = func() time.Time { return now }
}

func TestReceiptsRemoveRowsThatReturnAfterFailover(t *testing.T) {
	f := newFixture(t)
	f.exec("SELECT almanac.publish('jobs', 'returns');" + backUpTables)
	f.drain("jobs")
	f.advanceRelay(receiptRetention)
	f.relayJob("lost")
	f.exec(restoreTables)
	f.relayJob("has the lost row's number")
	f.wantPayloads("jobs", "returns", "lost", "has the lost row's number")
}

func TestRelayStopsAfterOldRestoreOfPostgres(t *testing.T) {
	f := newFixture(t)
	f.createTopic("agrees", client.TopicOptions{})
	f.exec("SELECT almanac.publish('jobs', 'a'), almanac.publish('agrees', 'waits');" + backUpTables)
	for _, payload := range []string{"b", "c", "d"} {
		f.relayJob(payload)
		f.advanceRelay(receiptRetention)
	}
	f.exec(restoreTables)
	wantError(t, f.relay.Run(f.ctx), "almanac outbox adopt")
	f.wantPayloads("agrees")

	f.exec("SELECT almanac.publish('jobs', '') FROM generate_series(1, 10000)")
	if f.adopt(true, "jobs")[0].Lost {
		t.Error("calls are reported as lost, although Almanac has all batches")
	}
	f.await("SELECT count(*)::text FROM almanac.outbox_failures", "10001")
	f.exec("SELECT almanac.publish('jobs', 'e')")
	f.adopt(true)
	f.run(f.relay)
	f.await(waitingTopics)
	f.wantPayloads("jobs", "a", "b", "c", "d", "e")
	f.wantPayloads("agrees", "waits")
}

func TestRelayStopsAtAnotherHistoryOfAlmanac(t *testing.T) {
	f := newFixture(t)
	f.relayJob("a")
	f.exec("SELECT almanac.publish('jobs', 'b')")
	original := f.relay
	f.useNewCluster()
	group, ctx := errgroup.WithContext(f.ctx)
	check(t, f.relay.poll(ctx, group))
	wantError(t, group.Wait(), "almanac outbox adopt")
	f.wantPayloads("jobs")
	f.adopt(false, "jobs")
	f.drain("jobs")
	f.wantPayloads("jobs", "b")

	// Both clusters now have a batch 1, which only the tokens distinguish.
	wantError(t, original.Run(f.ctx), "almanac outbox adopt")
}

func TestCloneDiscardsTopicsThatHadNoBatch(t *testing.T) {
	f := newFixture(t)
	f.relayJob("a")
	f.exec("SELECT almanac.publish('new', 'inherited')")
	f.useNewCluster()
	f.adopt(true, "jobs", "new")
	f.await(waitingTopics)
}

func TestReceiptsExpireWithoutAnotherCommit(t *testing.T) {
	f := newFixture(t)
	f.relayJob("a")
	f.relayJob("b")
	l, err := f.relay.ledger(f.ctx)
	check(t, err)
	h, err := l.head(f.ctx, "jobs")
	check(t, err)
	check(t, l.prune(f.ctx, "jobs", &h, time.Now().Add(2*receiptRetention)))
	if first, err := l.receiptAfter(f.ctx, "jobs", position{}); first != nil || err != nil {
		t.Errorf("the first receipt is %+v, %v", first, err)
	}
}
