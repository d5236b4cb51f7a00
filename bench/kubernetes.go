package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// The workloads of this file send the requests of Kubernetes' API server.

const (
	objectBytes   = 2 << 10
	objectsPrefix = "/registry/pods/"
	listedObjects = 10_000
	listPage      = 500
)

func (p *plan) kubernetes() {
	ph := phase{name: "kubernetes"}
	compare := func(title string, u unit, figure string, t target, m func(system) measure) {
		peer, ours := ph.add(m(etcd)), ph.add(m(almanac))
		p.row("kubernetes", title, u, ours.as(figure), peer.as(figure), t)
	}
	compare(fmt.Sprintf("lists of %s objects in pages of %d", thousands(listedObjects), listPage), perSecond, "rate",
		ratioAtLeast(0.8), pagedListMeasure)
	compare("consistent list from the watch cache, beside 500 writes/s: p50", seconds, "list p50", ratioAtMost(1.5),
		consistentListMeasure)
	compare(fmt.Sprintf("creates and updates of 2 KiB objects, %d writers", etcdWriters), perSecond, "rate",
		ratioAtLeast(1), func(s system) measure {
			return etcdMeasure(s, "object writes", policy{}, func(r *etcdRun) (figures, error) {
				return r.writeObjects("/registry/secrets/", r.fixedRate(1_000))
			})
		})
	p.phases = append(p.phases, ph)

	ph = phase{name: "catch-up", once: true}
	m := ph.add(catchUpMeasure())
	p.row("catchup", fmt.Sprintf("a watch catches up on %s changes among %s versions", thousands(missedChanges),
		thousands(storedVersions)), seconds, m.as("time"), ref{}, atMost(1))
	p.row("catchup", "the same with previous values", seconds, m.as("time with previous"), ref{}, noTarget)
	p.phases = append(p.phases, ph)
}

// writeObjects alternately creates an object and updates it, each with a comparison of its revision.
func (r *etcdRun) writeObjects(prefix string, rate float64) (figures, error) {
	value := string(randomBytes(objectBytes))
	return r.drive(r.ctx, r.cluster, workload.Load{
		Clients: etcdWriters, Batch: 1, Seed: uint64(r.began.UnixNano()), Rate: rate,
		Request: func(i int) workload.Request {
			key, revision := "", int64(0)
			return func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
				if revision == 0 {
					key = fmt.Sprintf("%s%016x", prefix, random.Uint64())
				}
				response, err := r.clients[i%len(r.clients)].Txn(ctx).
					If(clientv3.Compare(clientv3.ModRevision(key), "=", revision)).
					Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
				created := revision == 0
				if revision = 0; err != nil {
					return 0, err
				}
				if !response.Succeeded {
					return 0, errors.New("the object has an unexpected revision")
				}
				if created {
					revision = response.Header.Revision
				}
				return 1, nil
			}
		},
	})
}

func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b) // never fails
	return b
}

// pagedListMeasure sends each page to the next node, as etcd's client does.
func pagedListMeasure(s system) measure {
	return etcdMeasure(s, "paged lists", policy{}, func(r *etcdRun) (figures, error) {
		value := string(randomBytes(objectBytes))
		for i := 0; i < listedObjects; i += 100 {
			ops := make([]clientv3.Op, 100)
			for j := range ops {
				ops[j] = clientv3.OpPut(fmt.Sprintf("%s%08d", objectsPrefix, i+j), value)
			}
			if _, err := r.clients[0].Txn(r.ctx).Then(ops...).Commit(); err != nil {
				return nil, err
			}
		}
		list := func(ctx context.Context, _ *rand.Rand, _ int) (int, error) {
			from, revision := objectsPrefix, int64(0)
			for page := range listedObjects / listPage {
				response, err := r.clients[page%len(r.clients)].Get(ctx, from, clientv3.WithLimit(listPage),
					clientv3.WithRange(clientv3.GetPrefixRangeEnd(objectsPrefix)), clientv3.WithRev(revision))
				if err != nil {
					return 0, err
				}
				if len(response.Kvs) != listPage || response.Count != int64(listedObjects-page*listPage) {
					return 0, fmt.Errorf("page %d has %d of %d keys", page, len(response.Kvs), response.Count)
				}
				if from = string(response.Kvs[listPage-1].Key) + "\x00"; page == 0 {
					revision = response.Header.Revision
				}
			}
			return 1, nil
		}
		return r.drive(r.ctx, r.cluster, workload.Load{
			Clients: 2, Batch: 1, Seed: 1, Request: func(int) workload.Request { return list },
		})
	})
}

// consistentListMeasure measures how long a watch cache takes to prove that it is up to date. It
// reads the current revision, requests progress, and waits until its watch has reached the revision.
// The writes go to another resource, so that no event advances the watch.
func consistentListMeasure(s system) measure {
	return etcdMeasure(s, "consistent lists", policy{}, func(r *etcdRun) (figures, error) {
		c := r.clients[0]
		listing, stop := context.WithCancel(r.ctx)
		events := c.Watch(listing, objectsPrefix, clientv3.WithPrefix())
		list := func() error {
			current, err := c.Get(listing, objectsPrefix, clientv3.WithLimit(1))
			for reached := int64(0); err == nil && reached < current.Header.Revision; {
				err = c.RequestProgress(listing)
				select {
				case response := <-events:
					reached, err = response.Header.GetRevision(), errors.Join(err, response.Err(), listing.Err())
				case <-time.After(100 * time.Millisecond):
				}
			}
			return err
		}
		var times sample
		var failed error
		var lister sync.WaitGroup
		lister.Go(func() {
			for ticks := time.Tick(20 * time.Millisecond); listing.Err() == nil && failed == nil; <-ticks {
				began := time.Now()
				if err := list(); listing.Err() == nil && began.Sub(r.began) > r.warmup {
					times, failed = append(times, time.Since(began).Seconds()), err
				}
			}
		})
		f, err := r.writeObjects("/registry/leases/", 500)
		stop()
		lister.Wait()
		if err = errors.Join(err, failed); err != nil {
			return nil, err
		}
		f["list p50"] = times.percentile(50)
		return f, nil
	})
}

const (
	storedVersions = 10_000_000
	missedChanges  = 50_000
)

// catchUpMeasure stores ten versions of each key, and then changes random keys once more. The time
// lasts from the start of a watch before those changes until its last event. Each range has one
// replica, because the other nodes' compactions would compete for this machine's cores.
func catchUpMeasure() measure {
	const keys, batch = storedVersions / 10, 1000
	return measure{system: almanac, name: "catch-up", run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
		if err != nil {
			return nil, err
		}
		defer func() { _ = a.Close() }()
		_, err = a.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{Name: "history", Replicas: 1})
		kv := a.WithKeyspace("history")
		var from, last uint64
		value, changed := randomBytes(32), rand.New(rand.NewPCG(1, 1)).Perm(keys)
		for written := 0; written < storedVersions && err == nil; written += batch {
			ops := make([]client.Op, batch)
			for i := range ops {
				key := (written + i) % keys
				if written >= storedVersions-missedChanges {
					key = changed[key]
				}
				ops[i] = client.OpPut(workload.Key(key), value)
			}
			err = until(ctx, func(ctx context.Context) error {
				result, err := kv.Txn(ctx, client.Txn{Then: ops})
				if err == nil {
					last = result.Revision
				}
				return err
			})
			if written < storedVersions-missedChanges {
				from = last + 1
			}
		}
		if err != nil {
			return nil, err
		}
		time.Sleep(b.settle)
		f := figures{}
		for i, name := range []string{"time", "time with previous"} {
			began, events := time.Now(), 0
			for _, err := range kv.Watch(ctx, client.Prefix(nil), client.WatchOptions{FromRevision: from, Prev: i == 1}) {
				if err != nil {
					return nil, err
				}
				if events++; events == missedChanges {
					break
				}
			}
			f[name] = time.Since(began).Seconds()
		}
		return f, nil
	}}
}
