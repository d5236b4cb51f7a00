package placement

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// quotaInterval is how long the list of full keyspaces is reused for heartbeats.
const quotaInterval = 100 * time.Millisecond

// quotas caches the keyspaces that have reached their quotas.
type quotas struct {
	list *wire.Quotas
	at   clock.Mono
}

// fullKeyspaces returns the keyspaces that have reached their quotas. It also lists those
// for which missing reports could hide that, so that the nodes keep what they last knew of them.
func (t *term) fullKeyspaces() *wire.Quotas {
	q := &t.quotas
	if q.list != nil && t.now.Sub(q.at) < quotaInterval {
		return q.list
	}
	list := &wire.Quotas{}
	for _, k := range t.view.Catalogue.Keyspaces.All() {
		switch live, known := t.view.Live(k.ID); {
		case k.QuotaBytes == 0:
		case live >= k.QuotaBytes:
			list.Full = append(list.Full, wire.FullKeyspace{ID: k.ID, Name: k.Name})
		case !known:
			list.Full = append(list.Full, wire.FullKeyspace{ID: k.ID, Name: k.Name, Uncounted: true})
		}
	}
	q.list, q.at = list, t.now
	return list
}

// quotaProblems reports the keyspaces that use more than 90 % of their quotas.
func (t *term) quotaProblems() (list []wire.Problem) {
	for _, k := range t.view.Catalogue.Keyspaces.All() {
		live, _ := t.view.Live(k.ID)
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
