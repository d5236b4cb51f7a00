package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"time"

	"github.com/almanacdb/almanac/client"
)

const payloadBytes = 100

// publish commits rows with random message IDs.
func (b bench) publish(ctx context.Context, topic string, rows int) error {
	_, err := b.db.Exec(ctx, `SELECT count(almanac.publish($1, rpad('', $3, md5(n::text)), id => gen_random_uuid()::text))
		FROM generate_series(1, $2::integer) n`, topic, rows, payloadBytes)
	return err
}

func (b bench) drain(ctx context.Context, rows int) error {
	topic := fmt.Sprint("backlog-", rows)
	if err := b.prepare(ctx, topic); err != nil {
		return err
	}
	if err := b.publish(ctx, topic, rows); err != nil {
		return err
	}
	start := time.Now()
	if err := b.relay.Start(); err != nil {
		return err
	}
	for waiting := true; waiting; {
		time.Sleep(50 * time.Millisecond)
		if !b.relay.Running() {
			return fmt.Errorf("the relay has exited: %s", b.relay.LogTail(2000))
		}
		const last = `SELECT count(*) > 0 FROM almanac.outbox
			WHERE topic = $1 AND seq = (SELECT last_value FROM almanac.outbox_seq_seq)`
		if err := b.db.QueryRow(ctx, last, topic).Scan(&waiting); err != nil {
			return err
		}
	}
	elapsed := time.Since(start)
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", b.relay.PID()))
	if err != nil {
		return err
	}
	peak := regexp.MustCompile(`VmHWM:\s*(.*)`).FindSubmatch(status)[1]
	fmt.Printf("backlog of %d rows: %.0f rows/s, peak memory of the relay %s\n", rows, float64(rows)/elapsed.Seconds(), peak)
	return nil
}

// latency measures from the start of a transaction, so that it includes the commit.
func (b bench) latency(ctx context.Context) error {
	const topic = "latency"
	if err := b.prepare(ctx, topic); err != nil {
		return err
	}
	if err := b.relay.Start(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, *duration+time.Minute)
	defer cancel()
	subscription, err := b.client.Events.Subscribe(ctx, client.SubscribeOptions{Topic: topic, Group: "bench"})
	if err != nil {
		return err
	}
	defer subscription.Close(ctx)
	var latencies []time.Duration
	for end := time.Now().Add(*duration); time.Now().Before(end); {
		time.Sleep(rand.N(40 * time.Millisecond)) // avoids a fixed phase with the relay's polling
		start := time.Now()
		if err := b.publish(ctx, topic, 1); err != nil {
			return err
		}
		event, err := subscription.Next(ctx)
		if err != nil {
			return err
		}
		latencies = append(latencies, time.Since(start).Round(100*time.Microsecond))
		if err := subscription.Ack(event); err != nil {
			return err
		}
	}
	slices.Sort(latencies)
	n := len(latencies)
	fmt.Printf("commit to handler: median %v, p99 %v, of %d jobs\n", latencies[n/2], latencies[n*99/100], n)
	return nil
}

// tableSize prints the size of the outbox and its index ten times during a steady load.
func (b bench) tableSize(ctx context.Context) error {
	const topic = "steady"
	if err := b.prepare(ctx, topic); err != nil {
		return err
	}
	if err := b.relay.Start(); err != nil {
		return err
	}
	ticks := time.Tick(time.Second / 10)
	start := time.Now()
	published := 0
	for report := range time.Duration(10) {
		for time.Since(start) < *bloat*(report+1)/10 {
			<-ticks
			if err := b.publish(ctx, topic, *rate/10); err != nil {
				return err
			}
			published += *rate / 10
		}
		var waiting, bytes int
		const size = "SELECT count(*), pg_total_relation_size('almanac.outbox') FROM almanac.outbox"
		if err := b.db.QueryRow(ctx, size).Scan(&waiting, &bytes); err != nil {
			return err
		}
		fmt.Printf("after %v: %d rows published, %d waiting, %.1f MB\n",
			time.Since(start).Round(time.Second), published, waiting, float64(bytes)/1e6)
	}
	return nil
}
