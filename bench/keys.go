package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// api is the API that clients use.
type api string

const (
	etcdAPI api = "etcd's API"
	ownAPI  api = "our client"
)

// where specifies the nodes to which clients connect.
type where string

const (
	everywhere where = "all endpoints"
	atLeader   where = "the leader"
	// With atGateways, each client is restricted to one node. Almanac's client would otherwise send
	// its requests directly to the leader.
	atGateways where = "all gateways"
	asShared   where = "one client" // a shared client that chooses among all endpoints
)

// policy specifies how a keyspace is replicated and how many keys a load uses. A policy without a
// protocol selects the default keyspace.
type policy struct {
	protocol string
	replicas uint32
	ranges   int // ranges that divide the keys evenly; 0 means 1
	keys     int // distinct keys; 0 means keyCount
}

func (p policy) String() string {
	name := fmt.Sprintf("%s-%d", p.protocol, p.replicas)
	if p.ranges > 0 {
		name += fmt.Sprintf("-in-%d", p.ranges)
	}
	return name
}

// splitKeys returns the start keys of all ranges except the first.
func (p policy) splitKeys() (at [][]byte) {
	for i := 1; i < p.ranges; i++ {
		at = append(at, workload.Key(cmp.Or(p.keys, keyCount)*i/p.ranges))
	}
	return at
}

const (
	// keyCount is the default number of distinct keys.
	keyCount = 10_000
	// lowContentionKeys is a key count so large that two clients rarely write the same key at the
	// same time.
	lowContentionKeys = 1_000_000
	// requestTimeout limits each request.
	requestTimeout = 30 * time.Second
)

func putMeasure(s system, a api, w where, clients int) measure {
	return keysMeasure(s, a, w, policy{}, workload.Put, clients)
}

func getMeasure(s system, a api, w where, clients int) measure {
	return keysMeasure(s, a, w, policy{}, workload.Get, clients)
}

func keysMeasure(s system, a api, w where, in policy, op workload.Op, clients int) measure {
	name := fmt.Sprintf("%s by %s at %s, %d clients", op, a, w, clients)
	if in.protocol != "" {
		name += ", " + in.String()
	}
	return measure{
		system: s, name: name,
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			keys, err := c.keys(ctx, a, w, in)
			if err != nil {
				return nil, err
			}
			defer closeAll(keys.Stores)
			if op == workload.Get {
				if err := keys.Fill(ctx, clients, 1, io.Discard); err != nil {
					return nil, err
				}
			}
			keys.Op = op
			l := workload.Load{Clients: clients, Batch: 1, Seed: 1, Request: keys.Request}
			if clients > 1 { // a single client measures latency, so it is never rate-limited
				l.Rate = b.fixedRate(map[workload.Op]float64{workload.Put: 2_500, workload.Get: 15_000}[op])
			}
			return b.drive(ctx, c, l)
		},
	}
}

// steadyMeasure runs gets at a fixed rate per second. It reports the CPU time per get after
// subtracting the CPU time that the nodes use when idle.
func steadyMeasure(in policy, rate float64) measure {
	return measure{system: almanac, name: fmt.Sprintf("%.0f gets a second, %s", rate, in),
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			keys, err := c.keys(ctx, ownAPI, asShared, in)
			if err != nil {
				return nil, err
			}
			defer closeAll(keys.Stores)
			if err := keys.Fill(ctx, 64, 1, io.Discard); err != nil {
				return nil, err
			}
			idle, err := c.measureIdle(ctx, b.duration)
			if err != nil {
				return nil, err
			}
			keys.Op = workload.Get
			f, err := b.drive(ctx, c, workload.Load{Clients: 256, Batch: 1, Rate: rate, Seed: 1, Request: keys.Request})
			if err != nil {
				return nil, err
			}
			f["cpu"] -= idle["cpu"] * nodes / f["rate"]
			return f, nil
		}}
}

// keys opens the stores for a key-value workload, with one connection per endpoint. It creates the
// keyspace if necessary.
func (c *cluster) keys(ctx context.Context, a api, w where, in policy) (workload.Keys, error) {
	k := workload.Keys{
		Number: cmp.Or(in.keys, keyCount), Values: workload.NewFiller(1, valueSize), Timeout: requestTimeout,
	}
	keyspace, err := c.keyspace(ctx, in)
	if err != nil {
		return k, err
	}
	endpoints := singletons(c.endpoints)
	if w == asShared {
		endpoints = [][]string{c.endpoints}
	}
	if w == atLeader {
		leader, err := c.keysLeader(ctx, keyspace)
		if err != nil {
			return k, err
		}
		endpoints = [][]string{{leader}}
	}
	for _, e := range endpoints {
		s, err := open(ctx, a, w, e, keyspace)
		if err != nil {
			closeAll(k.Stores)
			return k, err
		}
		k.Stores = append(k.Stores, s)
	}
	return k, nil
}

func open(ctx context.Context, a api, w where, endpoints []string, keyspace string) (workload.Store, error) {
	if a == etcdAPI {
		return workload.Etcd(ctx, endpoints[0])
	}
	options := client.Options{Endpoints: endpoints}
	if w == atGateways {
		options.DialOptions = []grpc.DialOption{workload.OnlyAt(endpoints[0])}
	}
	o, err := client.Open(ctx, options)
	if err != nil {
		return nil, err
	}
	return workload.Almanac(o, keyspace), nil
}

// keyspace creates the keyspace for p, with automatic splits disabled, unless it already exists. It
// returns the keyspace's name.
func (c *cluster) keyspace(ctx context.Context, p policy) (name string, err error) {
	if p.protocol == "" {
		return "", nil
	}
	a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return "", err
	}
	defer func() { _ = a.Close() }()
	_, err = a.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{
		Name:        p.String(),
		Protocol:    p.protocol,
		Replicas:    p.replicas,
		SplitBytes:  new(uint64),
		SplitAt:     p.splitKeys(),
		IfNotExists: true,
	})
	return p.String(), err
}

func closeAll(stores []workload.Store) {
	for _, s := range stores {
		_ = s.Close()
	}
}

// keysLeader returns the client address of the leader for the workload's keys.
func (c *cluster) keysLeader(ctx context.Context, keyspace string) (string, error) {
	if c.system == etcd {
		return workload.EtcdLeader(ctx, c.endpoints)
	}
	a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return "", err
	}
	defer func() { _ = a.Close() }()
	return workload.KeysLeader(ctx, a, keyspace)
}

// manyKeysMeasure fills a keyspace that splits as usual with the given number of keys. It then
// measures random gets and puts.
func manyKeysMeasure(number int) measure {
	return measure{system: almanac, name: thousands(float64(number)) + " keys",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			keys, err := c.keys(ctx, ownAPI, everywhere, policy{keys: number})
			if err != nil {
				return nil, err
			}
			defer closeAll(keys.Stores)
			if err := keys.Fill(ctx, 8, 128, io.Discard); err != nil {
				return nil, err
			}
			if !pause(ctx, b.idle) { // lets compactions and splits finish
				return nil, ctx.Err()
			}
			rates := figures{}
			for _, keys.Op = range []workload.Op{workload.Get, workload.Put} {
				f, err := b.drive(ctx, c, workload.Load{Clients: 64, Batch: 1, Seed: 1, Request: keys.Request})
				if err != nil {
					return nil, err
				}
				rates[string(keys.Op)] = f["rate"]
			}
			return rates, nil
		}}
}
