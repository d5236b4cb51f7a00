package outbox

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/network/wait"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var seed = flag.Uint64("seed", 1, "the seed of the calls and faults in TestRelaysMatchModelUnderFaults")

// call is a call of a SQL function. Its transaction also stores it in the table "calls", so the
// model knows its fate even if the response to the commit is lost.
type call struct {
	Operation               operation
	Topic, ID, Key, Payload string
	Due                     time.Time
}

var faultTopics = []string{"jobs", "mail"}

// randomCall returns an immediate publish, which has no ID that could hide a duplicate, or a change
// of a timer. The IDs change over time, so that later calls do not hide an error.
func randomCall(random *rand.Rand, key string, round int) call {
	c := call{
		Operation: []operation{opPublish, opPublish, opReplace, opReplace, opCancel, opReschedule}[random.IntN(6)],
		Topic:     faultTopics[random.IntN(len(faultTopics))],
		Key:       key,
		Payload:   fmt.Sprint(random.Uint64()),
	}
	if c.Operation != opPublish {
		c.ID = fmt.Sprint(key, "-", round/10)
		c.Due = time.Now().Add(time.Duration(1+random.IntN(1000)) * time.Hour).Truncate(time.Second)
	}
	return c
}

func (c call) queue(b *pgx.Batch) {
	b.Queue("INSERT INTO calls VALUES ($1, $2, $3, $4, $5, $6)", c.Operation, c.Topic, c.ID, c.Key, c.Payload, c.Due)
	switch c.Operation {
	case opPublish:
		b.Queue("SELECT almanac.publish($1, $2, key => $3)", c.Topic, c.Payload, c.Key)
	case opReplace:
		b.Queue("SELECT almanac.publish($1, $2, $3, $4, $5, replace => true)", c.Topic, c.Payload, c.ID, c.Key, c.Due)
	case opCancel:
		b.Queue("SELECT almanac.cancel($1, $2, $3)", c.Topic, c.ID, c.Key)
	case opReschedule:
		b.Queue("SELECT almanac.reschedule($1, $2, $3, $4)", c.Topic, c.ID, c.Key, c.Due)
	}
}

// write runs transactions until stop is closed. It ignores their errors, because PostgreSQL
// crashes.
func write(ctx context.Context, stop <-chan struct{}, pool *pgxpool.Pool, random *rand.Rand) {
	for round := 0; ; round++ {
		select {
		case <-stop:
			return
		case <-time.After(10 * time.Millisecond):
		}
		key := random.IntN(16)
		var b pgx.Batch
		b.Queue("BEGIN")
		b.Queue("SELECT pg_advisory_xact_lock($1)", key)
		for range 1 + random.IntN(4) {
			randomCall(random, fmt.Sprint(key), round).queue(&b)
		}
		b.Queue("SELECT pg_sleep($1)", random.Float64()/50) // commits overtake each other
		b.Queue([]string{"COMMIT", "COMMIT", "COMMIT", "ROLLBACK"}[random.IntN(4)])
		_ = pool.SendBatch(ctx, &b).Close()
	}
}

// contents maps the topic, key and ID of events to their values, in order.
type contents map[[3]string][]value

type value struct {
	payload string
	dueMS   int64 // 0 for an immediate event
}

func model(calls []call) contents {
	want := make(contents)
	for _, c := range calls {
		name := [3]string{c.Topic, c.Key, c.ID}
		switch c.Operation {
		case opPublish:
			want[name] = append(want[name], value{payload: c.Payload})
		case opReplace:
			want[name] = []value{{c.Payload, c.Due.UnixMilli()}}
		case opCancel:
			delete(want, name)
		case opReschedule:
			if timer := want[name]; timer != nil {
				timer[0].dueMS = c.Due.UnixMilli()
			}
		}
	}
	return want
}

func (d *deployment) contents() contents {
	got := make(contents)
	for _, topic := range faultTopics {
		for _, e := range d.events(topic) {
			v := value{payload: string(e.Payload)}
			if e.MessageID != "" {
				v.dueMS = e.Position.DueMS
			}
			name := [3]string{topic, string(e.OrderingKey), e.MessageID}
			got[name] = append(got[name], v)
		}
	}
	return got
}

// awaitProgress waits for a further batch. It restarts relays, which exit if a side is down when
// they start.
func (d *deployment) awaitProgress(relays ...*localcluster.Process) {
	const batches = "SELECT coalesce(sum(batch), 0)::text FROM almanac.outbox_topics"
	before := d.column(batches)[0]
	poll.True(d.t, "a further batch", func() bool {
		for _, relay := range relays {
			check(d.t, relay.Start())
		}
		return d.column(batches)[0] != before
	})
}

func (d *deployment) injectFaults(random *rand.Rand, relays []*localcluster.Process) {
	node := d.cluster.Nodes[0]
	for _, fault := range random.Perm(tier.Size(d.t, 24, 240)) {
		d.awaitProgress(relays...)
		wait.Sleep(d.ctx, time.Duration(random.IntN(100))*time.Millisecond)
		i := random.IntN(2)
		victim, other := relays[i], relays[1-i]
		switch fault % 12 {
		case 0:
			d.postgres.Crash()
			check(d.t, d.postgres.Restart(d.ctx))
		case 1:
			node.Kill()
			check(d.t, node.Start())
		case 2:
			// A commit may be in flight when its relay dies.
			node.Pause()
			wait.Sleep(d.ctx, 200*time.Millisecond)
			victim.Kill()
			node.Resume()
		case 3, 4, 5, 6:
			victim.Kill()
		default:
			victim.Pause()
			d.awaitProgress(other)
			victim.Resume()
		}
	}
}

func TestRelaysMatchModelUnderFaults(t *testing.T) {
	d := newDeployment(t)
	t.Logf("-seed=%d", *seed)
	d.createTopic("mail", client.TopicOptions{Partitions: 1})
	d.exec("CREATE TABLE calls (operation text, topic text, id text, key text, payload text, due timestamptz, n serial)")
	bouncer, err := d.postgres.StartBouncer(d.ctx, "relay")
	check(t, err)
	t.Cleanup(bouncer.Close)
	pooled := bouncer.URL("relay", "postgres")
	relays := []*localcluster.Process{
		d.startRelay(d.url("relay"), "--keep-applied=1d"), d.startRelay(pooled, "--keep-applied=1d"),
	}

	pool, err := pgxpool.New(d.ctx, d.url("owner"))
	check(t, err)
	defer pool.Close()
	stop := make(chan struct{})
	var writers sync.WaitGroup
	stopWriters := sync.OnceFunc(func() {
		close(stop)
		writers.Wait()
	})
	defer stopWriters()
	for i := range uint64(4) {
		writers.Go(func() { write(d.ctx, stop, pool, rand.New(rand.NewPCG(*seed, i+1))) })
	}
	d.injectFaults(rand.New(rand.NewPCG(*seed, 0)), relays)
	relays[0].Kill()
	d.awaitProgress(relays[1])
	stopWriters()
	poll.True(t, "an empty outbox", func() bool {
		check(t, relays[1].Start())
		return len(d.column(waitingTopics)) == 0
	})

	rows, _ := d.connect("owner").Query(d.ctx, "SELECT operation, topic, id, key, payload, due FROM calls ORDER BY n")
	calls, err := pgx.CollectRows(rows, pgx.RowToStructByPos[call])
	check(t, err)
	t.Logf("%d calls have committed", len(calls))
	got := d.contents()
	for name, want := range model(calls) {
		if !slices.Equal(got[name], want) {
			t.Errorf("%q: got %v, want %v", name, got[name], want)
		}
		delete(got, name)
	}
	if len(got) > 0 {
		t.Errorf("unexpected events: %v", got)
	}
	for _, relay := range relays {
		if strings.Contains(relay.LogTail(1<<20), "outbox adopt") {
			t.Error("a relay has mistaken a fault for a restore")
		}
	}

	// The faults must leave no gap in the kept batches.
	relays[1].Kill() // It would settle the replayed rows again, by the old cluster's receipts.
	d.useNewCluster()
	d.createTopic("mail", client.TopicOptions{})
	_, err = d.replay()
	check(t, err)
	d.await("SELECT count(*)::text FROM almanac.outbox", fmt.Sprint(len(calls)))
}
