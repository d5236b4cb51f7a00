package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Replay applies log entries to the state of a replica that is not running, with the same results
// as the applier. It stops after a seal. It returns the states of the replicas that splits have
// created. After an error, the caller must discard st.
//
// Replay does not store the states, so no node can start on the stores afterwards.
func Replay(
	e engine.Engine, logs *logstore.Store, st *command.State, entries []base.Entry,
) (created []*command.State, err error) {
	batch := e.NewBatch(true)
	defer batch.Close()
	for i := 0; i < len(entries) && st.Next == 0; i++ {
		entry := &entries[i]
		right, err := replayEntry(batch, st, entry)
		var first *command.State
		if right != nil && err == nil {
			first, err = replaySplit(batch, logs, st, right)
		}
		if err != nil {
			return nil, fmt.Errorf("cannot apply entry %d: %w", entry.Index, err)
		}
		if first != nil {
			created = append(created, first)
		}
		st.Applied = base.LogMark{Index: entry.Index, Term: entry.Term}
	}
	return created, batch.Commit(false)
}

func replayEntry(batch engine.Batch, st *command.State, e *base.Entry) (right *base.RangeDescriptor, err error) {
	switch e.Type {
	case base.EntryNoop:
	case base.EntryCommand:
		result, err := command.Apply(batch, st, e.Data, command.Local{})
		return result.Split, err
	case base.EntryConfiguration:
		next, ok, err := replication.Next(&st.Descriptor, e.Data)
		if ok && err == nil {
			next.Install(&st.Descriptor)
		}
		return nil, err
	case base.EntryProtocolSwitch:
		var s replication.Seal
		if err = s.Decode(e.Data); err == nil && seals(&s, st) {
			st.Next = s.To
		}
	default:
		err = fault.New(fault.Unimplemented, "a later version of Almanac wrote the entry, which has type %d", e.Type)
	}
	return nil, err
}

// replaySplit returns the first state of the range that a split creates. It returns nil if the node
// already has that replica, or has removed it and may have deleted its data.
func replaySplit(
	batch engine.Batch, logs *logstore.Store, st *command.State, right *base.RangeDescriptor,
) (*command.State, error) {
	if removed, err := logs.HasTombstone(logstore.Tombstone{Range: right.Range, Replica: st.Replica}); removed ||
		err != nil {
		return nil, err
	}
	if _, exists, err := batch.Get(keys.RangeState(right.Range)); exists || err != nil {
		return nil, err
	}
	return st.Inherit(batch, right)
}
