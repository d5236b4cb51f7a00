package placement

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

const (
	// gcThresholdTimeout bounds the command that raises a horizon.
	gcThresholdTimeout = 3 * time.Second
	// gcThresholdReportDelay is how long after it the orderer's node has surely reported the new horizon.
	gcThresholdReportDelay = time.Second
)

// histories have orderers raise the horizons of their ranges, as the policies of keyspaces allow.
type histories struct {
	*term
	raising map[base.RangeID]bool
}

// raisingIn says whether a horizon of the keyspace may be about to rise.
func (t *histories) raisingIn(k base.KeyspaceID) bool {
	for id := range t.raising {
		if d := t.view.Catalogue.Range(id); d != nil && d.Keyspace == k {
			return true
		}
	}
	return false
}

func (t *histories) raise(pass *allocator.Pass) {
	if t.writing || len(pass.Aged(t.opts.Store.Clock().WallMS())) == 0 { // writing: perhaps a policy that keeps more
		return
	}
	nowMS := t.opts.Store.Timestamps().OracleTime() // costs a request at times, so it comes second
	for _, d := range pass.Aged(nowMS) {
		if t.raising[d.Range] {
			continue
		}
		body := &command.SetGCThreshold{Span: d.Span, GCThreshold: base.TimestampAt(nowMS - d.Keeps)}
		env, err := command.Encode(command.Header{
			Kind: command.KindSetGCThreshold, SpanEpoch: d.SpanEpoch, Time: base.TimestampAt(nowMS),
		}, body)
		if err != nil {
			t.opts.Logger.Warn("a horizon does not encode", "range", d.Range, "err", err)
			continue
		}
		t.raising[d.Range] = true
		t.opts.Peers.Call(d.Leader, wire.MethodPropose, d.Range, env, gcThresholdTimeout, func(_ []byte, err error) {
			t.box.post(func() {
				t.opts.Logger.Debug("a range gives up history", "range", d.Range, "keeps",
					time.Duration(d.Keeps)*time.Millisecond, "err", err)
				t.after(gcThresholdReportDelay, func() { delete(t.raising, d.Range) })
			})
		})
	}
}
