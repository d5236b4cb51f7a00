package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"

	natsgo "github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// publishMeasure publishes immediately due events to a new topic with the given replication
// protocol. It uses one connection per endpoint.
func publishMeasure(clients, batch int, protocol string) measure {
	return publishing(fmt.Sprintf("publish-%d-%s", batch, protocol), clients, batch, protocol, false)
}

// publishNamedMeasure is like publishMeasure with Raft, but gives each event a message ID.
func publishNamedMeasure(clients, batch int) measure {
	return publishing(fmt.Sprintf("publish-%d-ids", batch), clients, batch, "raft", true)
}

func publishing(topic string, clients, batch int, protocol string, ids bool) measure {
	return measure{
		system: almanac, name: fmt.Sprintf("%s, %d clients", topic, clients),
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			events, done, err := c.topic(ctx, topic, client.TopicOptions{Protocol: protocol})
			if err != nil {
				return nil, err
			}
			defer done()
			events.IDs = ids
			rate := b.fixedRate(2_500)
			if batch > 1 {
				rate = b.fixedRate(12_000)
			}
			return b.drive(ctx, c, workload.Load{
				Clients: clients, Batch: batch, Rate: rate, Seed: 1, Request: events.Publish(workload.AtOnce),
			})
		},
	}
}

// topic creates a topic and opens the clients for a workload on it. done closes the clients.
func (c *cluster) topic(
	ctx context.Context, name string, o client.TopicOptions,
) (events *workload.Events, done func(), err error) {
	events = &workload.Events{Topic: name, Payloads: workload.NewFiller(1, valueSize)}
	var opened []*client.Client
	done = func() {
		for _, o := range opened {
			_ = o.Close()
		}
	}
	for _, endpoints := range append([][]string{c.endpoints}, singletons(c.endpoints)...) {
		o, err := client.Open(ctx, client.Options{Endpoints: endpoints})
		if err != nil {
			done()
			return nil, nil, err
		}
		opened = append(opened, o)
	}
	events.Subscriber, events.Publishers = opened[0], opened[1:]
	if _, err := events.Subscriber.Events.CreateTopic(ctx, name, o); err != nil {
		done()
		return nil, nil, err
	}
	return events, done, nil
}

// singletons wraps each element of list in a slice of its own.
func singletons(list []string) (alone [][]string) {
	for _, s := range list {
		alone = append(alone, []string{s})
	}
	return alone
}

// natsStream is a file-backed JetStream stream with a replica on each node, together with one
// connection per client of a load.
type natsStream struct {
	subject  string
	conns    []*natsgo.Conn
	js       []jetstream.JetStream
	payloads workload.Filler
}

// stream creates a stream. outstanding is the maximum number of unacknowledged messages per
// connection.
func (c *cluster) stream(
	ctx context.Context, config jetstream.StreamConfig, clients, outstanding int,
) (*natsStream, error) {
	s := &natsStream{subject: config.Name + ".", payloads: workload.NewFiller(1, valueSize)}
	for i := range clients {
		conn, err := natsgo.Connect(c.endpoints[i%len(c.endpoints)])
		if err != nil {
			s.close()
			return nil, err
		}
		s.conns = append(s.conns, conn)
		js, err := jetstream.New(conn, jetstream.WithPublishAsyncMaxPending(outstanding))
		if err != nil {
			s.close()
			return nil, err
		}
		s.js = append(s.js, js)
	}
	config.Replicas, config.Storage = nodes, jetstream.FileStorage
	if len(config.Subjects) == 0 {
		config.Subjects = []string{s.subject + ">"}
	}
	if _, err := s.js[0].CreateStream(ctx, config); err != nil {
		s.close()
		return nil, err
	}
	return s, nil
}

func (s *natsStream) close() {
	for _, c := range s.conns {
		c.Close()
	}
}

// natsSingles measures synchronous publishing: each client waits for the acknowledgement of a
// message before it sends the next.
func natsSingles(clients int) measure {
	return measure{
		system: nats, name: fmt.Sprintf("publish, %d clients, 1 at a time", clients),
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			s, err := c.stream(ctx, jetstream.StreamConfig{Name: "singles"}, clients, 1)
			if err != nil {
				return nil, err
			}
			defer s.close()
			return b.drive(ctx, c, workload.Load{Clients: clients, Batch: 1, Seed: 1,
				Request: func(i int) workload.Request {
					subject := s.subject + strconv.Itoa(i)
					return func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
						ctx, cancel := context.WithTimeout(ctx, requestTimeout)
						defer cancel()
						_, err := s.js[i].Publish(ctx, subject, s.payloads.Value(random.Int64()))
						return 1, err
					}
				}})
		},
	}
}

// natsBatches measures asynchronous publishing with up to outstanding unacknowledged messages per
// publisher. This is the closest NATS equivalent of a batch, and it is faster than a batch because
// the window slides.
func natsBatches(publishers, outstanding int) measure {
	return measure{
		system: nats, name: fmt.Sprintf("publish, %d clients, %d outstanding", publishers, outstanding),
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			s, err := c.stream(ctx, jetstream.StreamConfig{Name: "batches"}, publishers, outstanding)
			if err != nil {
				return nil, err
			}
			defer s.close()
			return b.drive(ctx, c, workload.Load{
				Clients: publishers, Batch: 1, Seed: 1, Request: s.window(outstanding),
			})
		},
	}
}

// window returns requests that each publish one message asynchronously. If a client already has
// outstanding unacknowledged messages, its request first waits for the oldest one.
func (s *natsStream) window(outstanding int) func(int) workload.Request {
	unacknowledged := make([]chan jetstream.PubAckFuture, len(s.js))
	for i := range unacknowledged {
		unacknowledged[i] = make(chan jetstream.PubAckFuture, outstanding)
	}
	return func(i int) workload.Request {
		subject, inFlight := s.subject+strconv.Itoa(i), unacknowledged[i]
		return func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
			done := 0
			if len(inFlight) == outstanding {
				oldest := <-inFlight
				select {
				case <-oldest.Ok():
					done = 1
				case err := <-oldest.Err():
					return 0, err
				case <-ctx.Done():
					return 0, ctx.Err()
				}
			}
			future, err := s.js[i].PublishAsync(subject, s.payloads.Value(random.Int64()))
			if err == nil {
				inFlight <- future
			}
			return done, err
		}
	}
}
