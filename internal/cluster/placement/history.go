package placement

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

const (
	// gcThresholdTimeout bounds the command that raises a range's GC threshold.
	gcThresholdTimeout = 3 * time.Second
	// gcThresholdReportDelay is how long to wait after raising a range's GC threshold before
	// raising it again. The delay gives the leader's node time to report the new threshold.
	gcThresholdReportDelay = time.Second
)

// histories asks range leaders to raise their GC thresholds as far as the keyspace policies allow.
type histories struct {
	*term
	raising map[base.RangeID]bool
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

func (t *histories) raise(pass *allocator.Pass) {
	// Do not raise GC thresholds while a catalogue write is in flight, because that write may be
	// changing a keyspace's policy to keep more history.
	if t.writing || len(pass.Aged(t.opts.Store.Clock().WallMS())) == 0 {
		return
	}
	// Getting the timestamp oracle's time may need a remote request. To avoid needless requests,
	// the first call of pass.Aged used the local clock instead.
	nowMS := t.opts.Store.Timestamps().OracleTime()
	for _, d := range pass.Aged(nowMS) {
		if t.raising[d.Range] {
			continue
		}
		body := &command.SetGCThreshold{Span: d.Span, GCThreshold: base.TimestampAt(nowMS - d.Keeps)}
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
