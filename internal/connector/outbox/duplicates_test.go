package outbox

import (
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

func TestRelayReportsIDThatAnotherJobHolds(t *testing.T) {
	f := newFixture(t)
	var log strings.Builder
	f.relay.opts.Log = slog.New(slog.NewTextHandler(&log, nil))
	f.exec(`SELECT almanac.publish('jobs', 'first', id => 'ann', delay => '1 hour')`)
	f.drain("jobs")
	f.exec(`SELECT almanac.cancel('jobs', 'none'); SELECT almanac.publish('jobs', 'other', id => 'bob', replace => true);
		SELECT almanac.publish('jobs', 'dropped', id => 'ann')`)
	f.drain("jobs")
	f.exec("SELECT almanac.publish('jobs', 'second', id => 'ann', replace => true)")
	f.drain("jobs")

	f.wantPayloads("jobs", "other", "second")
	wantResponse(t, f.relay, "/metrics", http.StatusOK, `"applied"} 4\n.*"duplicate"} 1\n`)
	if got := log.String(); strings.Count(got, "\n") != 1 || !strings.Contains(got, `id=ann remedy="do nothing if a retried`) {
		t.Errorf("the log is:\n%s", got)
	}
}

func TestRelayLimitsTheLogOfDuplicatesForEachTopic(t *testing.T) {
	f := newFixture(t)
	f.createTopic("other", client.TopicOptions{Partitions: 3})
	var log strings.Builder
	f.relay.opts.Log = slog.New(slog.NewTextHandler(&log, nil))
	now := time.Now()
	f.relay.now = func() time.Time { return now }
	publish := func(topic string, wantLines int) {
		t.Helper()
		log.Reset()
		f.exec("SELECT almanac.publish($1, '', id => n::text) FROM generate_series(1, 100) n", topic)
		f.drain(topic)
		if lines := strings.Count(log.String(), "\n"); lines != wantLines {
			t.Errorf("the log has %d lines, want %d", lines, wantLines)
		}
	}
	for _, topic := range []string{"jobs", "other"} {
		publish(topic, 0)
		publish(topic, duplicateLogBurst)
	}
	now = now.Add(90 * time.Second)
	publish("jobs", 1)
	wantResponse(t, f.relay, "/metrics", http.StatusOK, `"duplicate"} 300\n`)
}
