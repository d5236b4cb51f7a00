package main

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	// pushBacklogRate is the number of events in the backlog for each second of -duration.
	pushBacklogRate = 4000
	pushKey         = "the benchmark's key for webhooks"
)

// pushMeasure measures how fast a group pushes a backlog to an HTTP server in this process. The
// events are published first, so that publishing does not compete for the CPU. The rate counts the
// time from the first request until the last ack.
func pushMeasure() measure {
	return measure{system: almanac, name: "push",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			const topic, group = "push", "hook"
			events, done, err := c.topic(ctx, topic, client.TopicOptions{})
			if err != nil {
				return nil, err
			}
			defer done()
			backlog := max(int64(pushBacklogRate*b.duration.Seconds()), 1)
			t, err := workload.Load{
				Clients: 4, Batch: 500, Count: backlog, Seed: 1, Request: events.Publish(workload.AtOnce),
			}.Run(ctx, io.Discard)
			if err != nil {
				return nil, err
			}
			if t.Ops < backlog {
				return nil, fmt.Errorf("%d of %d events were not published; first error: %v",
					backlog-t.Ops, backlog, t.FirstError)
			}

			ctx, cancel := context.WithTimeout(ctx, time.Minute+20*b.duration)
			defer cancel()
			receiver := &pushReceiver{want: int(backlog), ids: make(map[string]bool), result: make(chan error, 1)}
			server := httptest.NewServer(receiver)
			defer server.Close()
			before, err := c.cpu()
			if err != nil {
				return nil, err
			}
			groups, secret := events.Subscriber.Groups, "whsec_"+base64.StdEncoding.EncodeToString([]byte(pushKey))
			if _, err := groups.Create(ctx, &almanacv1.GroupsCreateRequest{
				Topic: topic, Group: group, Push: &almanacv1.PushSettings{Url: &server.URL, Secret: &secret},
			}); err != nil {
				return nil, err
			}
			first, err := receiver.wait(ctx)
			if err != nil {
				return nil, err
			}
			if err := until(ctx, func(ctx context.Context) error {
				d, err := groups.Describe(ctx, topic, group)
				for _, p := range d.GetPartitions() {
					if p.GetLag() > 0 {
						return fmt.Errorf("partition %d has %d unacked events", p.GetPartition(), p.GetLag())
					}
				}
				return err
			}); err != nil {
				return nil, err
			}
			rate := float64(backlog) / time.Since(first).Seconds()
			after, err := c.cpu()
			return figures{"rate": rate, "cpu": (after - before).Seconds() / float64(backlog)}, err
		}}
}

// pushReceiver is a push target. It verifies each signature, and counts distinct events.
type pushReceiver struct {
	want   int
	result chan error // receives nil when all events have arrived, or the first error

	mu    sync.Mutex
	first time.Time       // when the first request arrived
	ids   map[string]bool // the values of the header webhook-id
}

// ServeHTTP implements http.Handler.
func (p *pushReceiver) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	id, mac := r.Header.Get("webhook-id"), hmac.New(sha256.New, []byte(pushKey))
	fmt.Fprintf(mac, "%s.%s.", id, r.Header.Get("webhook-timestamp"))
	_, err := io.Copy(mac, r.Body)
	if err == nil && r.Header.Get("webhook-signature") != "v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)) {
		err = errors.New("a pushed request has an invalid signature")
	}
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		p.finish(err)
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.first.IsZero() {
		p.first = time.Now()
	}
	if p.ids[id] = true; len(p.ids) == p.want {
		p.finish(nil)
	}
}

func (p *pushReceiver) finish(err error) {
	select {
	case p.result <- err:
	default:
	}
}

// wait waits until all events have arrived, and returns the time of the first request.
func (p *pushReceiver) wait(ctx context.Context) (first time.Time, err error) {
	select {
	case err = <-p.result:
	case <-ctx.Done():
		err = ctx.Err()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if err != nil {
		err = fmt.Errorf("%d of %d events were pushed: %w", len(p.ids), p.want, err)
	}
	return p.first, err
}
