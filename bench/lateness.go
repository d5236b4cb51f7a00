package main

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"strconv"
	"sync/atomic"
	"time"

	natsgo "github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	// lateEvents is the number of events. Their due times are spread evenly over lateOver.
	lateEvents = 10_000
	lateOver   = 5 * time.Second
	// latePublishers is enough clients to publish all events before the first one is due.
	latePublishers = 16
	// natsSchedulesPerSecond is a conservative estimate of the rate at which NATS accepts scheduled
	// messages, which is low. It determines how far in the future the first message is due.
	natsSchedulesPerSecond = 500
)

// latenessMeasure publishes events with future due times, and measures the time from each due time
// to the receipt. It first warms up with fewer events. protocol is the replication protocol of the
// Almanac topic.
func latenessMeasure(s system, protocol string) measure {
	return measure{system: s, name: "lateness, " + protocol,
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			fire := func(ctx context.Context, name string, count int64, over time.Duration) (workload.Fired, error) {
				return c.fireAlmanac(ctx, name+"-"+protocol, count, over, protocol)
			}
			if s == nats {
				fire = c.fireNATS
			}
			if b.warmup > 0 {
				if _, err := fire(ctx, "warm", lateEvents/10, lateOver/10); err != nil {
					return nil, err
				}
			}
			f, err := fire(ctx, "late", lateEvents, lateOver)
			if err != nil {
				return nil, err
			}
			return figures{
				"p50":     f.Quantile(50).Seconds(),
				"p99":     f.Quantile(99).Seconds(),
				"max":     f.Quantile(100).Seconds(),
				"soonest": f.Soonest.Seconds(),
				"early":   float64(f.Early),
				"missing": float64(f.Missing + f.Rejected + f.Errors),
			}, nil
		}}
}

func (c *cluster) fireAlmanac(
	ctx context.Context, name string, count int64, over time.Duration, protocol string,
) (workload.Fired, error) {
	events, done, err := c.topic(ctx, name, client.TopicOptions{Protocol: protocol})
	if err != nil {
		return workload.Fired{}, err
	}
	defer done()
	return events.Fire(ctx, workload.Load{Clients: latePublishers, Batch: 100, Count: count, Seed: 1}, over, io.Discard)
}

// fireNATS is the NATS equivalent of fireAlmanac, using scheduled messages. Each payload starts
// with its due time. The receiver sends no acks, so NATS does less work than Almanac.
func (c *cluster) fireNATS(ctx context.Context, name string, count int64, over time.Duration) (workload.Fired, error) {
	s, err := c.stream(ctx, jetstream.StreamConfig{Name: name, AllowMsgSchedules: true}, latePublishers, 100)
	if err != nil {
		return workload.Fired{}, err
	}
	defer s.close()
	target := s.subject + "due"
	consumer, err := s.js[0].CreateConsumer(ctx, name, jetstream.ConsumerConfig{
		FilterSubject: target, AckPolicy: jetstream.AckNonePolicy, MemoryStorage: true,
	})
	if err != nil {
		return workload.Fired{}, err
	}
	late := workload.NewLateness()
	all := make(chan struct{})
	var received atomic.Int64
	reading, err := consumer.Consume(func(m jetstream.Msg) {
		due := int64(binary.BigEndian.Uint64(m.Data()))
		late.Observe(time.Since(time.UnixMilli(due)))
		if received.Add(1) == count {
			close(all)
		}
	})
	if err != nil {
		return workload.Fired{}, err
	}
	defer reading.Stop()
	start := time.Now().Add(2*time.Second + time.Duration(count)*time.Second/natsSchedulesPerSecond)
	due := workload.FireTimes(start, count, over)
	for n := range count {
		if _, err := s.js[int(n)%len(s.js)].PublishMsgAsync(s.scheduled(int(n), due(n), target)); err != nil {
			return workload.Fired{}, err
		}
	}
	for _, js := range s.js {
		select {
		case <-js.PublishAsyncComplete():
		case <-ctx.Done():
			return workload.Fired{}, ctx.Err()
		}
	}
	if behind := time.Since(start); behind > 0 {
		return workload.Fired{}, fmt.Errorf("the last message was scheduled %v after the first one was due", behind)
	}
	timeout := time.NewTimer(time.Until(start) + over + 30*time.Second)
	defer timeout.Stop()
	select {
	case <-all:
	case <-timeout.C:
	case <-ctx.Done():
		return workload.Fired{}, ctx.Err()
	}
	reading.Stop()
	<-reading.Closed()
	f := late.Fired()
	f.Missing = count - received.Load()
	return f, nil
}

// scheduled returns a message that NATS republishes to target when it is due. It sets the headers
// directly, because the NATS client's scheduling option supports only whole seconds.
func (s *natsStream) scheduled(n int, due time.Time, target string) *natsgo.Msg {
	m := natsgo.NewMsg(s.subject + "at." + strconv.Itoa(n))
	m.Data = append([]byte(nil), s.payloads.Value(int64(n))...)
	binary.BigEndian.PutUint64(m.Data, uint64(due.UnixMilli()))
	m.Header.Set("Nats-Schedule", "@at "+due.Truncate(time.Millisecond).UTC().Format(time.RFC3339Nano))
	m.Header.Set("Nats-Schedule-Target", target)
	return m
}
