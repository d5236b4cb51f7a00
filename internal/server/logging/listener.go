package logging

import (
	"log/slog"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/almanacdb/almanac/internal/core/observe"
)

// Listener returns functions that write a line for each event that a person should know of. Events
// that may come in crowds get a line only now and then.
func Listener(log *slog.Logger) observe.Listener {
	cuts := rateLimited(3, time.Second)
	rejections := rateLimited(0, 10*time.Second)
	flushes, full := rateLimited(0, 10*time.Second), rateLimited(0, 10*time.Second) // a store tries again for as long as it takes
	peers := rateLimited(10, time.Second)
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
				log.Warn("a snapshot was not sent", "range", s.Range, "to", s.To, "err", s.Err)
				return
			}
			log.Info("sent a snapshot", "range", s.Range, "to", s.To, "index", s.Index)
		},
		SnapshotInstalled: func(s observe.Snapshot) {
			log.Info("installed a snapshot", "range", s.Range, "index", s.Index)
		},
		DiskScarce: func(s observe.Space) {
			log.Warn("space on the disk", "scarce", s.Scarce, "free_bytes", s.Free, "reserve_bytes", s.Reserve)
		},
		DiskFull: func(store string) {
			full(store, func() {
				log.Error("the disk is full: free space on it", "store", store)
			})
		},
		DiskSlow: func(s observe.SlowOperation) {
			log.Warn("the disk is slow", "store", s.Store, "path", s.Path, "op", s.Operation, "took", s.Took)
		},
		FlushFailed: func(e observe.StoreError) {
			flushes(e.Store, func() {
				log.Error("a flush or compaction failed; it is tried again", "store", e.Store, "err", e.Err)
			})
		},
		ConnectionRejected: func(c observe.Connections) {
			rejections(c.Port, func() {
				log.Warn("connections were closed: they sent nothing, or there were too many",
					"port", c.Port, "silent", c.Idle, "refused", c.Rejected, "open", c.Open, "limit", c.Limit)
			})
		},
		ConnectionCut: func(c observe.Cut) {
			cuts(c.Port, func() {
				log.Warn("a connection was closed: "+c.Reason, "port", c.Port, "address", c.Address, "closed", c.Closed)
			})
		},
		PeerRejected: func(c observe.PeerConnection) {
			peers("refused", func() {
				log.Warn("refused a peer's connection", "address", c.Address, "node", c.Node, "class", c.Class,
					"error", c.Err)
			})
		},
		PeerBroken: func(c observe.PeerConnection) {
			peers("broken", func() {
				log.Error("broke a peer's connection", "address", c.Address, "node", c.Node, "class", c.Class,
					"error", c.Err)
			})
		},
		Oracle: func(e observe.OracleEvent) { log.Info("oracle: "+e.Kind, oracleFields(e)...) },
	}
}

// oracleFields returns the fields that are set, as the kind of the event says.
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

// rateLimited returns a function that calls f unless it did so too lately for the same thing. The first
// calls for a thing are free.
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
