package store

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A range that is being restored rejects a count of its live bytes, so counting starts only after
// the restore.
func TestLiveBytesAreCountedAfterARestore(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	m := c.members[0]
	restore := command.Restore{Name: m.stamps(1), Backup: 2, Until: 2}
	load := func(l *command.Load, h command.Header) {
		t.Helper()
		l.Restore, l.Span = restore, keys.KeyspaceSpan(base.DefaultKeyspace)
		h.Kind, h.SpanEpoch = command.KindLoad, 1
		env, err := command.Encode(h, l)
		if err != nil {
			t.Fatal(err)
		}
		res, err := await(t, func(done func(command.Result, error)) {
			m.store.Propose(0, base.DefaultRange, env, m.Mono().Add(patience), done)
		})
		if err != nil || res.Rejection != nil {
			t.Fatal(res.Rejection, err)
		}
	}
	load(&command.Load{Begins: true}, command.Header{})
	if size := m.store.Size(base.DefaultRange); !m.store.Replica(base.DefaultRange).Loading || size.Until == 0 {
		t.Error("they are being counted already")
	}
	load(&command.Load{Opens: true}, command.Header{Time: m.stamps(1)})
	poll.True(t, "the number of live bytes", func() bool {
		m.store.Size(base.DefaultRange)
		return m.store.Replica(base.DefaultRange).Counted
	})
}

// A count is a command, and the counts of thousands of new ranges would wake one after another.
func TestLiveBytesOfANewRangeNeedNoCount(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.put("a", "1")
	poll.True(t, "the size of the key", func() bool { return c.members[0].store.Replica(base.DefaultRange).Live > 0 })
}
