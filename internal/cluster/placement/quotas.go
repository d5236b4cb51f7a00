package placement

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

const (
	// quotaInterval is how long the list of full keyspaces is reused for heartbeats.
	quotaInterval = 100 * time.Millisecond
	// maxFullBytesPerWrite limits the keyspace records in one catalogue write.
	maxFullBytesPerWrite = 64
)

// quotas caches the keyspaces that have reached their quotas.
type quotas struct {
	list      *wire.Quotas
	at        clock.Mono
	recording bool // a call of recordFullBytes is queued
}

// fullKeyspaces returns the keyspaces that have reached their quotas.
func (t *term) fullKeyspaces() *wire.Quotas {
	q := &t.quotas
	if q.list != nil && t.now.Sub(q.at) < quotaInterval {
		return q.list
	}
	list, outdated := &wire.Quotas{}, false
	for _, k := range t.view.Catalogue.Keyspaces.All() {
		if k.QuotaBytes != 0 && t.quotaUsage(k) >= k.QuotaBytes {
			list.Full = append(list.Full, wire.FullKeyspace{ID: k.ID, Name: k.Name})
		}
		outdated = outdated || t.fullBytes(k) != k.FullBytes
	}
	q.list, q.at = list, t.now
	if outdated && !q.recording {
		q.recording = true
		t.later((*term).recordFullBytes)
	}
	return list
}

// quotaUsage returns the live bytes that count against a keyspace's quota. Until all ranges have
// reported in this term, a keyspace that was full keeps the size that it had then.
func (t *term) quotaUsage(k *catalogue.Keyspace) uint64 {
	live, known := t.view.Live(k.ID)
	if known {
		return live
	}
	return max(live, k.FullBytes)
}

// fullBytes returns the value that k.FullBytes should have. It changes only when the keyspace
// crosses its quota, so that ordinary writes cause no catalogue writes.
func (t *term) fullBytes(k *catalogue.Keyspace) uint64 {
	if k.QuotaBytes == 0 {
		return 0
	}
	switch used := t.quotaUsage(k); {
	case used < k.QuotaBytes:
		return 0
	case k.FullBytes < k.QuotaBytes:
		return used
	}
	return k.FullBytes
}

// recordFullBytes updates the records of the keyspaces that have crossed their quotas.
func (t *term) recordFullBytes() {
	t.quotas.recording = false
	var ops []mvcc.Op
	for _, known := range t.view.Catalogue.Keyspaces.All() {
		k := *known
		if k.FullBytes = t.fullBytes(known); k.FullBytes != known.FullBytes && len(ops) < maxFullBytesPerWrite {
			ops = append(ops, put(catalogue.KeyspaceKey(k.Name), catalogue.KeyspaceTable.Encode(&k)))
		}
	}
	if len(ops) > 0 {
		t.write(ops, func(base.Timestamp, error) {}) // after a failure, the next term tries again
	}
}

// quotaProblems reports the keyspaces that use more than 90 % of their quotas.
func (t *term) quotaProblems() (list []wire.Problem) {
	for _, k := range t.view.Catalogue.Keyspaces.All() {
		live := t.quotaUsage(k)
		if k.QuotaBytes == 0 || live <= k.QuotaBytes-k.QuotaBytes/10 && live < k.QuotaBytes {
			continue
		}
		effect := "will reject new data at 100 %"
		if live >= k.QuotaBytes {
			effect = "rejects new data"
		}
		list = append(list, wire.Problem{Text: fmt.Sprintf(
			"keyspace %q uses %d %% of its quota, and %s; delete keys, or raise the quota with almanac keyspace "+
				"alter --quota-bytes", k.Name, uint64(100*float64(live)/float64(k.QuotaBytes)), effect)})
	}
	return list
}
