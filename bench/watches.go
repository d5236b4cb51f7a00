package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	etcdWriters = 64
	manyWatches = 10_000
)

// mostlyIdle is a keyspace whose first range holds all keys that the workloads of this file write.
var mostlyIdle = policy{protocol: "raft", replicas: 3, ranges: 16, keys: 16 * lowContentionKeys}

func (p *plan) watches() {
	ph := phase{name: "watches"}
	peer, ours := ph.add(watchMeasure(etcd, policy{})), ph.add(watchMeasure(almanac, policy{}))
	title := fmt.Sprintf("put to event, %d writers, 100 watches, ", etcdWriters)
	p.row("watch", title+"p50", seconds, ours.as("event p50"), peer.as("event p50"), ratioAtMost(1))
	p.row("watch", title+"p99", seconds, ours.as("event p99"), peer.as("event p99"), ratioAtMost(1))
	cut, unwatched := ph.add(watchMeasure(almanac, mostlyIdle)), ph.add(unwatchedMeasure(mostlyIdle))
	p.row("watch", title+"p50, 16 ranges vs. 1 range", seconds, cut.as("event p50"), ours.as("event p50"),
		ratioAtMost(3))
	p.row("watch", "put, 16 ranges, with vs. without those watches", perSecond, cut.as("rate"), unwatched.as("rate"),
		ratioAtLeast(0.95))
	p.phases = append(p.phases, ph)

	ph = phase{name: "many watches"} // on new clusters, whose heaps do not shrink meanwhile
	peer, ours = ph.add(manyWatchesMeasure(etcd)), ph.add(manyWatchesMeasure(almanac))
	title = thousands(manyWatches) + " watches of single keys, 1,000 puts/s: "
	p.row("watch", title+"server CPU per put", seconds, ours.as("cpu"), peer.as("cpu"), ratioAtMost(1))
	p.row("watch", title+"live Go heap of all watches", memory, ours.as("heap"), ref{}, atMost(manyWatches*2<<10))
	p.phases = append(p.phases, ph)
}

func (p *plan) leases() {
	ph := phase{name: "leases"}
	// A lease's ID determines its range, as if it were a key.
	near, far := ph.add(leaseMeasure('a'<<56)), ph.add(leaseMeasure('z'<<56))
	p.row("lease", "put with a lease in the same range vs. without", perSecond, near.as("rate"), near.as("plain"),
		ratioAtLeast(0.9))
	p.row("lease", "put with a lease in another range vs. without", perSecond, far.as("rate"), far.as("plain"),
		noTarget)
	p.phases = append(p.phases, ph)

	ph = phase{name: "locks"}
	for _, locks := range []int{1, 16} {
		peer, ours := ph.add(lockMeasure(etcd, locks)), ph.add(lockMeasure(almanac, locks))
		p.row("lock", fmt.Sprintf("lock and unlock, 16 clients, locks: %d", locks), perSecond, ours.as("rate"),
			peer.as("rate"), ratioAtLeast(1))
	}
	p.phases = append(p.phases, ph)
}

// etcdRun is the state of a measurement through etcd's client.
type etcdRun struct {
	*bench
	cluster *cluster
	ctx     context.Context    // selects the keyspace, and ends with the measurement
	clients []*clientv3.Client // one for each node
	began   time.Time
}

func etcdMeasure(s system, name string, in policy, run func(*etcdRun) (figures, error)) measure {
	return measure{system: s, name: name, run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		keyspace, err := c.keyspace(ctx, in)
		if err != nil {
			return nil, err
		}
		ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(ctx, "almanac-keyspace", keyspace))
		defer cancel()
		r := &etcdRun{bench: b, cluster: c, ctx: ctx, began: time.Now()}
		for _, e := range c.endpoints {
			client, err := clientv3.New(clientv3.Config{Endpoints: []string{e}, Context: ctx, Logger: zap.NewNop()})
			if err != nil {
				return nil, err
			}
			defer func() { _ = client.Close() }()
			r.clients = append(r.clients, client)
		}
		return run(r)
	}}
}

// put writes random keys, at the given rate unless that is 0. Each value starts with the time at
// which its put was sent.
func (r *etcdRun) put(keys int, rate float64, lease clientv3.LeaseID) (figures, error) {
	return r.drive(r.ctx, r.cluster, workload.Load{
		Clients: etcdWriters, Batch: 1, Seed: uint64(r.began.UnixNano()), Rate: rate,
		Request: func(i int) workload.Request {
			client, value := r.clients[i%len(r.clients)], make([]byte, valueSize)
			return func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
				binary.BigEndian.PutUint64(value, uint64(time.Since(r.began)))
				key := string(workload.Key(random.IntN(keys)))
				if _, err := client.Put(ctx, key, string(value), clientv3.WithLease(lease)); err != nil {
					return 0, err
				}
				return 1, nil
			}
		},
	})
}

// watchMeasure measures the time from sending a put to receiving its event. One watch covers all
// keys, and 99 others cover one key each.
func watchMeasure(s system, in policy) measure {
	return etcdMeasure(s, fmt.Sprintf("watches, %d ranges", max(in.ranges, 1)), in, func(r *etcdRun) (figures, error) {
		var mu sync.Mutex
		var delays sample
		var failed error
		follow := func(events clientv3.WatchChan) {
			for response := range events {
				now := time.Since(r.began)
				mu.Lock()
				failed = errors.Join(failed, response.Err())
				for _, e := range response.Events {
					if sent := time.Duration(binary.BigEndian.Uint64(e.Kv.Value)); sent > r.warmup {
						delays = append(delays, (now - sent).Seconds())
					}
				}
				mu.Unlock()
			}
		}
		go follow(r.clients[0].Watch(r.ctx, "", clientv3.WithPrefix()))
		for i := range 99 {
			go follow(r.clients[i%len(r.clients)].Watch(r.ctx, string(workload.Key(i))))
		}
		f, err := r.put(lowContentionKeys, r.fixedRate(2_500), clientv3.NoLease)
		mu.Lock()
		defer mu.Unlock()
		if err = errors.Join(err, failed); err != nil {
			return nil, err
		}
		if puts := f["rate"] * r.duration.Seconds(); float64(len(delays)) < 0.9*puts {
			return nil, fmt.Errorf("invalid measurement: %d events arrived for %.0f puts", len(delays), puts)
		}
		f["event p50"], f["event p99"] = delays.percentile(50), delays.percentile(99)
		return f, nil
	})
}

// manyWatchesMeasure watches every key that it writes, all through one node.
func manyWatchesMeasure(s system) measure {
	return etcdMeasure(s, "many watches", policy{}, func(r *etcdRun) (f figures, err error) {
		var heap [2]memoryUse
		measureHeap := func(i int) {
			if s != etcd && err == nil {
				heap[i], err = r.cluster.idleMemory(r.ctx, 0)
			}
		}
		measureHeap(0)
		for i := range manyWatches {
			events := r.clients[0].Watch(r.ctx, string(workload.Key(i)))
			go func() {
				for range events {
				}
			}()
		}
		if measureHeap(1); err != nil {
			return nil, err
		}
		if f, err = r.put(manyWatches, 1000, clientv3.NoLease); err == nil {
			f["heap"] = heap[1].heap - heap[0].heap
		}
		return f, err
	})
}

func unwatchedMeasure(in policy) measure {
	return etcdMeasure(almanac, "puts without watches", in, func(r *etcdRun) (figures, error) {
		return r.put(lowContentionKeys, r.fixedRate(2_500), clientv3.NoLease)
	})
}

// leaseMeasure measures puts with the lease of the given ID. Puts slow down as the store grows, so
// the figure "plain" is the mean rate without a lease before and after.
func leaseMeasure(id clientv3.LeaseID) measure {
	return etcdMeasure(almanac, fmt.Sprintf("puts with the lease %x", id), mostlyIdle, func(r *etcdRun) (figures, error) {
		grant := &pb.LeaseGrantRequest{ID: int64(id), TTL: 3600}
		_, err := clientv3.RetryLeaseClient(r.clients[0]).LeaseGrant(r.ctx, grant)
		var runs [3]figures
		for i, lease := range [...]clientv3.LeaseID{clientv3.NoLease, id, clientv3.NoLease} {
			if r.began = time.Now(); err == nil { // a new seed, so that the keys are new too
				runs[i], err = r.put(lowContentionKeys, r.fixedRate(2_500), lease)
			}
		}
		if err != nil {
			return nil, err
		}
		runs[1]["plain"] = (runs[0]["rate"] + runs[2]["rate"]) / 2
		return runs[1], nil
	})
}

func lockMeasure(s system, locks int) measure {
	return etcdMeasure(s, fmt.Sprintf("%d locks", locks), policy{}, func(r *etcdRun) (figures, error) {
		var mutexes [16]*concurrency.Mutex
		for i := range mutexes {
			session, err := concurrency.NewSession(r.clients[i%len(r.clients)])
			if err != nil {
				return nil, err
			}
			defer func() { _ = session.Close() }()
			mutexes[i] = concurrency.NewMutex(session, fmt.Sprint("lock/", i%locks))
		}
		return r.drive(r.ctx, r.cluster, workload.Load{
			Clients: len(mutexes), Batch: 1, Seed: 1, Request: func(i int) workload.Request {
				return func(ctx context.Context, _ *rand.Rand, _ int) (int, error) {
					if err := mutexes[i].Lock(ctx); err != nil {
						return 0, err
					}
					return 1, mutexes[i].Unlock(r.ctx)
				}
			},
		})
	})
}
