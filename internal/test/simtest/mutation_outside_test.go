package simtest

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// outside is a bug in the engines, clocks or messages around the product's code.
type outside uint8

// These are the bugs.
const (
	intact      outside = iota
	ackUnsynced         // the log's disk reports a sync before the data is durable
	indexAhead          // the state's disk flushes state records before the other writes
	cursorBack          // a node's disk sometimes keeps an old record of a group
	stopsClock          // both clocks of a node stop while it is cut off
	otherEntry          // a replica's log sometimes saves another command than it received
	startsEmpty         // a node that lost its disks creates its replicas anew
	discardsLog         // a damaged replica gives up its log and its votes without asking anyone
)

// is says whether this is the bug of the run.
func (p *Mutation) is(o outside) bool { return p != nil && p.outside == o }

// logEngine returns the engine for the log store.
func (p *Mutation) logEngine(n *node) engine.Engine {
	if p.is(ackUnsynced) {
		return unsynced{n.log}
	}
	return n.log
}

// stateEngine returns the engine for the state store.
func (p *Mutation) stateEngine(n *node) engine.Engine {
	if p.is(cursorBack) && n.id == 2 {
		return &forgetful{Engine: n.state, old: make(map[string][]byte)}
	}
	if p.is(indexAhead) {
		return recordFirst{n.state}
	}
	return n.state
}

// unsynced does not sync commits that should be synced.
type unsynced struct{ engine.Engine }

func (e unsynced) NewBatch(indexed bool) engine.Batch {
	return unsyncedBatch{e.Engine.NewBatch(indexed)}
}

type unsyncedBatch struct{ engine.Batch }

func (b unsyncedBatch) Commit(bool) error { return b.Batch.Commit(false) }

// recordFirst makes state records durable before the writes that they describe.
type recordFirst struct{ engine.Engine }

func (e recordFirst) NewBatch(indexed bool) engine.Batch {
	return recordFirstBatch{e.Engine.NewBatch(indexed), e.Engine, e.Engine.NewBatch(false)}
}

type recordFirstBatch struct {
	engine.Batch
	e      engine.Engine
	record engine.Batch
}

func (b recordFirstBatch) Set(key, value []byte) error {
	if keys.Family(key[0]) == keys.FamilyRangeState {
		return b.record.Set(key, value)
	}
	return b.Batch.Set(key, value)
}

func (b recordFirstBatch) Commit(bool) error {
	if err := b.record.Commit(false); err != nil {
		return err
	}
	if err := b.e.Flush(); err != nil {
		return err
	}
	return b.Batch.Commit(false)
}

// forgetful sometimes writes an old version of a group's record.
type forgetful struct {
	engine.Engine
	old    map[string][]byte
	writes int
}

func (e *forgetful) NewBatch(indexed bool) engine.Batch {
	return forgetfulBatch{e.Engine.NewBatch(indexed), e}
}

type forgetfulBatch struct {
	engine.Batch
	e *forgetful
}

func (b forgetfulBatch) Set(key, value []byte) error {
	if keys.Family(key[0]) != keys.FamilyGroup {
		return b.Batch.Set(key, value)
	}
	if b.e.writes++; b.e.writes%20 == 0 && b.e.old[string(key)] != nil {
		value = b.e.old[string(key)]
	}
	if b.e.old[string(key)] == nil {
		b.e.old[string(key)] = bytes.Clone(value)
	}
	return b.Batch.Set(key, value)
}

// received returns the messages that a node gets instead of those that arrived.
func (p *Mutation) received(n *node, msgs []wire.Message) []wire.Message {
	for i := range msgs {
		if m := msgs[i].Replication; p.is(otherEntry) && m != nil && n.id == 3 {
			p.swap(n, m)
		}
	}
	return msgs
}

// swap replaces an entry by the one before it.
func (p *Mutation) swap(n *node, m *replication.Message) {
	e := m.Entries
	for i := 1; i < len(e); i++ {
		if e[i].Type == base.EntryCommand && e[i-1].Type == base.EntryCommand && n.w.chance(0.05) {
			e[i].Data = e[i-1].Data
		}
	}
}

// partitioned reacts to a partition that separates part from the other nodes.
func (p *Mutation) partitioned(w *World, part []base.NodeID) {
	if !p.is(stopsClock) {
		return
	}
	for _, n := range w.nodes {
		n.clock.run()
		if len(part) == 1 && part[0] == n.id {
			n.clock.both = true
			n.clock.stop()
		}
	}
}
