package logging

import (
	"log/slog"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
)

// Listener returns callbacks that log the node events that matter to an administrator. Events that
// can occur in bursts are rate-limited.
func Listener(log *slog.Logger) observe.Listener {
	cuts := rateLimited(3, time.Second)
	rejections := rateLimited(0, 10*time.Second)
	// Rate-limit these events. A store retries a failed operation indefinitely, so the events
	// repeat until the cause is fixed.
	flushes, full := rateLimited(0, 10*time.Second), rateLimited(0, 10*time.Second)
	peers := rateLimited(10, time.Second)
	otherClusters := rateLimited(1, 30*time.Second) // Their nodes redial every few seconds.
	return observe.Listener{
		LeadershipWon: func(l observe.Leadership) { log.Info("leads range", "range", l.Range, "term", l.Term) },
		LeadershipLost: func(l observe.Leadership) {
			log.Info("no longer leads range", "range", l.Range, "term", l.Term, "leader", l.Leader)
		},
		ReplicaCreated: func(r observe.Replica) {
			log.Info("created a replica", "range", r.Range, "replica", r.Replica)
		},
		ReplicaRemoved: func(r observe.Replica) {
			log.Info("removed a replica", "range", r.Range, "replica", r.Replica)
		},
		SnapshotSent: func(s observe.Snapshot) {
			if s.Err != nil {
				log.Warn("failed to send a snapshot", "range", s.Range, "to", s.To, "err", s.Err)
				return
			}
			log.Info("sent a snapshot", "range", s.Range, "to", s.To, "index", s.Index)
		},
		SnapshotInstalled: func(s observe.Snapshot) {
			log.Info("installed a snapshot", "range", s.Range, "index", s.Index)
		},
		DiskScarce: func(s observe.Space) {
			log.Warn("free disk space has crossed the reserve, below which the node rejects new data", "scarce",
				s.Scarce, "free_bytes", s.Free, "reserve_bytes",
				s.Reserve)
		},
		DiskFull: func(store string) {
			full(store, func() {
				log.Error("the disk is full; free some space", "store", store)
			})
		},
		DiskSlow: func(s observe.SlowOperation) {
			log.Warn("the disk is slow", "store", s.Store, "path", s.Path, "op", s.Operation, "took", s.Took)
		},
		FlushFailed: func(e observe.StoreError) {
			flushes(e.Store, func() {
				log.Error("a flush or compaction failed; it will be retried", "store", e.Store, "err", e.Err)
			})
		},
		ConnectionRejected: func(c observe.Connections) {
			rejections(c.Port, func() {
				log.Warn("closed connections that were idle or exceeded the connection limit",
					"port", c.Port, "silent", c.Idle, "refused", c.Rejected, "open", c.Open, "limit", c.Limit)
			})
		},
		ConnectionCut: func(c observe.Cut) {
			cuts(c.Port, func() {
				log.Warn("a connection was closed: "+c.Reason, "port", c.Port, "address", c.Address, "closed", c.Closed)
			})
		},
		PeerRejected: func(c observe.PeerConnection) {
			limited := peers
			if fault.KindOf(c.Err) == fault.WrongCluster {
				limited = otherClusters
			}
			limited("refused", func() {
				log.Warn("rejected a peer's connection", "address", c.Address, "node", c.Node, "class", c.Class,
					"error", c.Err)
			})
		},
		PeerBroken: func(c observe.PeerConnection) {
			peers("broken", func() {
				log.Error("closed a peer's connection after an error", "address", c.Address, "node", c.Node,
					"class", c.Class,
					"error", c.Err)
			})
		},
		Oracle: func(e observe.OracleEvent) {
			if e.By.Abs() > maxRoutineOffset {
				log.Warn("oracle: "+e.Kind, oracleFields(e)...)
				return
			}
			log.Info("oracle: "+e.Kind, oracleFields(e)...)
		},
	}
}

// maxRoutineOffset exceeds the steps and waits of an oracle whose clocks are correct.
const maxRoutineOffset = 5 * time.Second

// oracleFields returns the log attributes for those fields of e that are set.
func oracleFields(e observe.OracleEvent) (fields []any) {
	if e.Node != 0 {
		fields = append(fields, "node", e.Node)
	}
	if e.Voters != 0 {
		fields = append(fields, "voters", e.Voters)
	}
	if e.By != 0 {
		fields = append(fields, "by", e.By)
	}
	return fields
}

// rateLimited returns a rate limiter, as a function that takes a key and a callback. The limiter
// runs the callback at most once per interval for each key. Each key is also allowed an initial
// burst of `first` calls.
func rateLimited(first int, interval time.Duration) func(key string, f func()) {
	var mu sync.Mutex
	limits := make(map[string]*rate.Sometimes)
	return func(key string, f func()) {
		mu.Lock()
		limit := limits[key]
		if limit == nil {
			limit = &rate.Sometimes{First: first, Interval: interval}
			limits[key] = limit
		}
		mu.Unlock()
		limit.Do(f)
	}
}
