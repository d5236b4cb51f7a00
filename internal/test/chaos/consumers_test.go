//go:build e2e && linux && amd64

package chaos

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

const (
	consumers = 4
	consuming = "effects" // the group, and the prefix of what it writes

	// consumerOf is the variable that makes this binary a consumer of the cluster with these
	// endpoints, so that the test can kill it.
	consumerOf = "ALMANAC_CHAOS_CONSUMER_OF"
)

// consume writes a key for each event that it handles. The key names the event and this try, so two
// effects of an event are two keys. At the beginning of each try it prints a byte.
func consume(endpoints string) error {
	ctx := context.Background()
	c, err := client.Open(ctx, client.Options{Endpoints: strings.Split(endpoints, ",")})
	if err != nil {
		return err
	}
	s, err := c.Events.Subscribe(ctx, client.SubscribeOptions{
		Topic: topic, Group: consuming, Prefetch: 500,
		Policy: &almanacv1.GroupPolicy{MaxDeliveries: new(uint32(1_000_000))},
	})
	if err != nil {
		return err
	}
	try := 0
	return c.Events.Consume(ctx, s, 100, func(tx *client.Tx, events []*client.Event) error {
		if _, err := os.Stdout.Write([]byte{'.'}); err != nil {
			return err
		}
		try++
		for _, e := range events {
			if err := tx.Put(fmt.Appendf(nil, "%s/%s/%d.%d", consuming, e.Payload, os.Getpid(), try), nil); err != nil {
				return err
			}
		}
		return nil
	})
}

// killedConsumer runs a consumer, and kills it at a random moment of a random try.
func killedConsumer(ctx context.Context, endpoints string, random *rand.Rand) error {
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), consumerOf+"="+endpoints)
	var said bytes.Buffer
	cmd.Stderr = &said
	out, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	over := context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })
	defer over()
	_, _ = io.ReadFull(out, make([]byte, 1+random.IntN(20)))
	proctest.Pause(ctx, time.Duration(random.IntN(30))*time.Millisecond)
	_ = cmd.Process.Kill()
	if err := cmd.Wait(); !byKill(err) {
		return fmt.Errorf("a consumer ended by itself: %w\n%s", err, said.Bytes())
	}
	return nil
}

// TestConsumers checks that each event takes effect exactly once, although the consumer processes
// are killed continually and a node is killed too.
func TestConsumers(t *testing.T) {
	c := newChaos(t, *nodes)
	if _, err := c.Client.Events.CreateTopic(t.Context(), topic,
		client.TopicOptions{Partitions: 8, Protocol: *proctest.Protocol}); err != nil {
		t.Fatal(err)
	}
	began, batch := time.Now(), make([]client.NewEvent, 0, 1000)
	for n := range *transactions {
		if batch = append(batch, client.NewEvent{Payload: fmt.Append(nil, n)}); len(batch) < cap(batch) &&
			n < *transactions-1 {
			continue
		}
		results, err := c.Client.Events.Publish(poll.Context(t, 20*time.Second), topic, batch...)
		for _, r := range results {
			if r.Err != nil {
				err = errors.Join(err, r.Err)
			}
		}
		if err != nil {
			t.Fatal(err)
		}
		batch = batch[:0]
	}
	t.Logf("%d events published in %v", *transactions, time.Since(began).Round(time.Millisecond))

	began = time.Now()
	working, stop := context.WithCancel(t.Context())
	var work sync.WaitGroup
	defer work.Wait()
	defer stop()
	var deaths atomic.Int64
	for consumer := range consumers {
		work.Go(func() {
			random := rand.New(rand.NewPCG(*seed, uint64(consumer)))
			for working.Err() == nil && !t.Failed() {
				if err := killedConsumer(working, c.Endpoints(), random); err != nil {
					t.Error(err)
				}
				deaths.Add(1)
			}
		})
	}
	poll.Until(t, recovery, "the first deaths", func(context.Context) string {
		return missing(deaths.Load() > consumers, "not yet")
	})
	proof, err := kill(handsOut, time.Second).strike(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("%s %s", proctest.Clock(), proof)
	poll.Until(t, 5*time.Minute, "the group to settle everything", func(ctx context.Context) string {
		r, err := c.Client.Groups.Describe(ctx, topic, consuming)
		if err != nil {
			return err.Error()
		}
		left := uint64(0)
		for _, p := range r.GetPartitions() {
			left += p.GetLag() + uint64(p.GetInFlight()) + uint64(p.GetRetrying())
		}
		return missing(left == 0, fmt.Sprintf("%d events are left", left))
	})
	t.Logf("settled in %v, while %d consumers were killed", time.Since(began).Round(time.Millisecond), deaths.Load())
	stop()
	work.Wait()

	effects := make(map[string]int)
	for kv, err := range c.Client.KV.Scan(t.Context(), client.Prefix([]byte(consuming+"/")),
		client.ScanOptions{KeysOnly: true}) {
		if err != nil {
			t.Fatal(err)
		}
		effects[strings.Split(string(kv.Key), "/")[1]]++
	}
	var wrong []string
	for n := range *transactions {
		if found := effects[fmt.Sprint(n)]; found != 1 {
			wrong = append(wrong, fmt.Sprintf("event %d has %d effects", n, found))
		}
	}
	if len(effects) != int(*transactions) {
		wrong = append(wrong, fmt.Sprintf("%d events have effects, and %d were published", len(effects), *transactions))
	}
	c.blame(wrong)
}
