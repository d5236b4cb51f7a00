package timeline

import (
	"slices"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// In the model, a block is only the field BlocksKey of a dead letter.

func (g *modelGroup) blockedKeys() map[uint64]bool {
	blocked := map[uint64]bool{}
	for _, d := range g.dead {
		if d.BlocksKey {
			blocked[KeyHash(d.Event.OrderingKey)] = true
		}
	}
	return blocked
}

func (g *modelGroup) unblock(selects func(base.Position) bool) {
	for i := range g.dead {
		if selects(g.dead[i].Event.Position) {
			g.dead[i].BlocksKey = false
		}
	}
}

// Exhaust uses up the attempts of an unfinished event with a key, which Settle seldom does.
func (m *machine) Exhaust(t *rapid.T) {
	for _, id := range m.ids {
		for group := base.GroupID(1); group <= 2; group++ {
			m.exhaust(t, id, group)
		}
	}
}

func (m *machine) exhaust(t *rapid.T, id base.PartitionID, group base.GroupID) {
	mp := m.model[id]
	g := mp.groups[group]
	if g == nil || g.start == 0 {
		return
	}
	i := slices.IndexFunc(mp.events, func(e Event) bool {
		state := g.standing(e.Position)
		return len(e.OrderingKey) > 0 && e.Flags == 0 && (state == Unsettled || state == Retried)
	})
	if i < 0 {
		return
	}
	pos := mp.events[i].Position
	b := SettleBatch{Partition: id, Group: group, Generation: g.resets, Failures: []Failure{
		{Position: pos, Kind: FailureGiveUp, Attempt: g.retries[pos].Deliveries + 1, DelayMS: NoAttemptsLeft, Error: "e"},
	}}
	g.blocksKeys = true
	want := mp.settleAll(g, m.clock.Millis(), &b)
	b.Generation = InRound(b.Generation, AnyRound)
	m.apply(t, func(v storage.View) error {
		env := testEnv(v, m.clock, nil)
		env.rules.deadLettersBlock = true
		got, err := ApplySettle(env, &Settle{Batches: []SettleBatch{b}})
		if err == nil && !slices.Equal(got, want) {
			t.Fatalf("%+v is answered %v, want %v", b, got, want)
		}
		return err
	})
}

// checkBlocks compares the blocked keys and their letters. The event of a block must be dead.
func (m *machine) checkBlocks(t *rapid.T, id base.PartitionID, stored *Group, g *modelGroup) {
	page, err := ReadDeadLetters(m.e, id, stored.Group, 0, 0)
	if err != nil {
		t.Fatal(err)
	}
	blocked := g.blockedKeys()
	for i, d := range page.DeadLetters {
		if d.BlocksKey != g.dead[i].BlocksKey {
			t.Fatalf("dead letter is %+v, want %+v", d, g.dead[i])
		}
		if state := g.standing(d.Event.Position); d.BlocksKey && state != DeadLettered {
			t.Fatalf("dead letter %+v blocks its key, but its event has the state %v", d, state)
		}
		key := KeyHash(d.Event.OrderingKey)
		got, err := KeyBlocked(m.e, id, stored, key)
		if err != nil || got != blocked[key] {
			t.Fatalf("the key of dead letter %+v is blocked: %v, %v", d, got, err)
		}
	}
}
