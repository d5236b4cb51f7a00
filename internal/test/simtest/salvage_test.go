package simtest

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/server/salvage"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var salvageSeeds = flag.Int("salvages", 0, "how many seeds TestSalvageUnderFaults runs")

// Many times in each run, the test salvages what the disks would hold after a power cut. With a
// majority of each range, the result has every acknowledged write and no partial transaction. With
// a single node, the salvage still succeeds.
func TestSalvageUnderFaults(t *testing.T) {
	tier.Long(t)
	var salvages, aborted int
	runs := cmp.Or(*salvageSeeds, tier.Size(t, 2, 12))
	for i := *first - 1; i < *first-1+uint64(runs); i++ {
		cfg := Config{
			Seed: 1301 + i, Faults: 15 * time.Second, Backups: true, Transfers: true,
			Nodes: 3 + 2*int(i/2%2), Grow: i%3 == 0, Merges: i%4 == 2,
			Protocol: []base.Protocol{base.ProtocolRaft, base.ProtocolChain}[i%2],
		}
		if *oneSeed != 0 && cfg.Seed != *oneSeed {
			continue
		}
		harm := func(w *World) {
			nemesis := &nemesis{w: w}
			nemesis.start()
			defer nemesis.stop()
			for end := w.mono().Add(cfg.Faults); w.mono() < end && len(w.broken) == 0; {
				if w.runFor(w.between(0, 400*time.Millisecond)); !w.catalogued {
					continue
				}
				survivors := slices.Clone(w.nodes)
				if lost := w.anyNode(); w.spares(lost) {
					survivors = slices.DeleteFunc(survivors, func(n *node) bool { return n == lost })
				}
				s, err := w.salvage(survivors...)
				if err == nil {
					salvages, aborted = salvages+1, aborted+len(s.Report.Aborted)
					err = w.checkSalvage(s)
				}
				if err != nil {
					w.violated("the salvage of %v failed: %v", survivors, err)
				}
				// A single node may have no replica of the system range.
				if _, err := w.salvage(w.anyNode()); err != nil && fault.KindOf(err) != fault.NotFound {
					w.violated("the salvage of a single node failed: %v", err)
				}
			}
		}
		report(t, cfg, simulateWith(t, cfg, func(cfg Config) Result { return run(cfg, harm) }))
	}
	t.Logf("%d salvages aborted %d transactions", salvages, aborted)
	if salvages == 0 {
		t.Error("no salvage succeeded; -seed must name one of the seeds that -first and -salvages select")
	} else if aborted == 0 && *oneSeed == 0 && *first == 1 { // A fresh seed may happen to be uneventful.
		t.Error("no salvage found a prepared transaction")
	}
}

func (w *World) salvage(nodes ...*node) (*salvage.Salvage, error) {
	var sources []*salvage.Source
	for _, n := range nodes {
		log, err := logstore.Open(n.log.CrashClone(w.partly).WithoutFailures())
		if err != nil {
			return nil, err
		}
		sources = append(sources,
			&salvage.Source{Name: n.String(), Log: log, State: n.state.CrashClone(nil).WithoutFailures()})
	}
	return salvage.From(context.Background(), base.ClusterID{1}, sources)
}

// checkSalvage compares salvaged data with what the clients have done so far.
func (w *World) checkSalvage(s *salvage.Salvage) error {
	// The catalogue lists a new keyspace or topic before its replicas exist. A salvage cannot tell
	// that from a loss, so it reports the range as missing.
	missing := slices.DeleteFunc(slices.Clone(s.Report.Missing), w.load.shop.isUnwritten)
	if r := &s.Report; len(missing)+len(r.Incomplete)+len(r.Skipped) > 0 {
		return fmt.Errorf("missing: %q, incomplete: %q, skipped: %q", missing, r.Incomplete, r.Skipped)
	}
	c := &backupClient{
		w: w, began: w.mono(), ended: w.mono(), saved: memengine.New(memengine.Options{}), salvaged: true,
		moment: &backups.Snapshot{At: base.Timestamp(s.Snapshot().GetRevision())},
	}
	for _, r := range s.Snapshot().GetRanges() {
		request := &almanacv1.BackupsChunkRequest{RangeId: r.GetRangeId()}
		for more := true; more; more = request.From != nil {
			chunk, err := s.Chunk(context.Background(), request)
			if err != nil {
				return err
			}
			if err := c.save(chunk.GetRecords()); err != nil {
				return err
			}
			request.From = chunk.GetNext()
		}
	}
	w.load.deeds = slices.DeleteFunc(w.load.deeds, func(d *deed) bool { return d.call < c.began.Add(-memory) })
	c.compare()
	var balances []int
	for n := range accounts {
		found, err := mvcc.Range(c.saved, base.PointSpan(logical(account(n))), mvcc.RangeOptions{At: c.moment.At}, nil)
		if err != nil {
			return err
		}
		balances = append(balances, balance(versions(found.KVs)))
	}
	w.checkSum(c.moment.At, balances)
	return nil
}
