package simtest

import (
	"flag"
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	startLevel = flag.Uint("level", 0, "the feature level at which the seed given by -seed starts")
	upgrading  = flag.Bool("upgrading", false, "that seed finalizes an upgrade amid its faults")
)

// chooseLevel starts every fourth seed at the last release's level, and finalizes half of those.
func (c *Config) chooseLevel() {
	switch {
	case c.Level == command.MinLevel || c.Level == command.Level:
	case c.Level != 0:
		panic(fmt.Sprintf("a cluster runs at level %d or %d, not %d", command.MinLevel, command.Level, c.Level))
	case c.Upgrade:
		c.Level = command.MinLevel
	case c.Seed%4 == 3 && !c.Sleeps && !c.Small:
		c.Level = command.MinLevel
		c.Upgrade = c.Seed%8 == 7
	default:
		c.Level = command.Level
	}
}

// finalize lets the cluster reach the newest feature level.
func (w *World) finalize() {
	key := catalogue.ConvertedKey(command.Level)
	txn := mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(key)})
	w.propose(make(leaders), key, command.Header{Kind: command.KindTxn}, txn, 2*time.Second,
		func(_ *command.Result, err error) {
			if err != nil {
				w.after(w.backoff(), w.finalize)
				return
			}
			w.tracef("the upgrade is finalized")
			w.count.Finalized++
		})
}

func TestUpgradeIsFinalizedAmidFaults(t *testing.T) {
	tier.Slow(t)
	cfg := Config{Seed: *first, Faults: 15 * time.Second, Nodes: 3, Jobs: changesAndCrashes, Upgrade: true}
	requireLevel := func(w *World, want uint32) {
		for _, n := range w.nodes {
			if n.up && (!n.store.LevelKnown() || n.store.Level() != want) {
				w.violated("%v is at level %d (known: %t), want %d", n, n.store.Level(), n.store.LevelKnown(), want)
			}
		}
	}
	harm := func(w *World) {
		w.runUntil(w.mono().Add(time.Minute), func() bool { return w.load.events.started })
		requireLevel(w, command.MinLevel)
		nemesis := &nemesis{w: w}
		nemesis.start()
		w.runFor(cfg.Faults)
		nemesis.stop()
		w.settle()
		w.runFor(5 * time.Second) // The level reaches each node with a heartbeat.
		requireLevel(w, command.Level)
	}
	report(t, cfg, simulateWith(t, cfg, func(cfg Config) Result { return run(cfg, harm) }))
}
