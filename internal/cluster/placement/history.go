package placement

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

const (
	// gcThresholdTimeout is the timeout of the command that raises a range's GC threshold.
	gcThresholdTimeout = 3 * time.Second
	// gcThresholdReportDelay is the minimum time between two increases of a range's GC threshold.
	// It gives the range leader's node time to report the new threshold.
	gcThresholdReportDelay = time.Second
)

// histories enforces the keyspaces' MVCC history policies. It asks range leaders to raise their GC
// thresholds as far as those policies allow.
type histories struct {
	*term
	raising map[base.RangeID]bool
	lead    base.Lead // keeps a jump of the cluster's time from shortening the history (T6)
}

// raisingIn reports whether the GC threshold of any range in keyspace k is being raised.
func (t *histories) raisingIn(k base.KeyspaceID) bool {
	for id := range t.raising {
		if d := t.view.Catalogue.Range(id); d != nil && d.Keyspace == k {
			return true
		}
	}
	return false
}

// localTimeMS estimates the cluster's time without a request.
func (t *histories) localTimeMS() int64 {
	ms := t.opts.Store.Clock().WallMS()
	if v := t.opts.Store.Replica(base.SystemRange); v != nil && v.Oracle != nil {
		return max(ms, v.Oracle.TimeMS)
	}
	return ms
}

func (t *histories) raise(pass *allocator.Pass) {
	// Do not raise GC thresholds while a catalogue write is in flight, because that write may be
	// changing a keyspace's policy to keep more history.
	if t.writing || len(pass.Aged(t.localTimeMS(), base.Lead{})) == 0 {
		return
	}
	// The first call of pass.Aged, above, was only a cheap check against the local time. Repeat it
	// with the timestamp oracle's time, which may cost a remote request.
	nowMS := t.opts.Store.Timestamps().OracleTime()
	median, _ := t.opts.Store.MedianClock()
	if nowMS != 0 {
		t.lead = t.lead.Updated(nowMS, median.EarliestMS)
	}
	for _, d := range pass.Aged(nowMS, t.lead) {
		if t.raising[d.Range] {
			continue
		}
		threshold := base.TimestampAt(t.lead.ClockFor(nowMS, d.Keeps) - d.Keeps)
		body := &command.SetGCThreshold{Span: d.Span, GCThreshold: threshold}
		env, err := command.Encode(command.Header{
			Kind: command.KindSetGCThreshold, SpanEpoch: d.SpanEpoch, Time: base.TimestampAt(nowMS),
		}, body)
		if err != nil {
			t.opts.Logger.Warn("cannot encode the command that raises a GC threshold", "range", d.Range, "err", err)
			continue
		}
		t.raising[d.Range] = true
		t.opts.Peers.Call(d.Leader, wire.MethodPropose, d.Range, env, gcThresholdTimeout, func(_ []byte, err error) {
			t.box.post(func() {
				t.opts.Logger.Debug("requested a higher GC threshold for a range", "range", d.Range, "keeps",
					time.Duration(d.Keeps)*time.Millisecond, "err", err)
				t.after(gcThresholdReportDelay, func() { delete(t.raising, d.Range) })
			})
		})
	}
}
