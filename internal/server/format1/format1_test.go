package format1

import (
	"encoding/binary"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// The log of a range begins behind index 10 in term 5. Each entry has its type, its term, and the
// command, which begins with a format and a kind.
var (
	noop    = []byte{3, 6}
	advance = []byte{1, 6, 1, 4}
	txn     = []byte{1, 6, 1, 2}
)

// written returns a directory of format 1 with the default keyspace, which has applied nothing, and
// these entries in its log.
func written(t *testing.T, entries ...[]byte) *datadir.Dir {
	t.Helper()
	path := t.TempDir()
	if err := os.WriteFile(filepath.Join(path, "FORMAT"), []byte("almanac data directory, format 1\n"),
		0o600); err != nil {
		t.Fatal(err)
	}
	d, err := datadir.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = d.Close() })
	span := keys.KeyspaceSpan(base.DefaultKeyspace)
	descriptor := codec.AppendBytes(codec.AppendBytes([]byte{1, 2}, span.Start), span.End)
	// epochs, raft, keyspace 2, no topic, one replica: 1 on node 1, a voter
	descriptor = append(descriptor, 1, 1, 1, 2, 0, 1, 1, 1, 1)
	state := append(codec.AppendBytes([]byte{1, 1}, descriptor), 2, 1, 1, 3, 1, 10, 4, 1, 5)

	log, err := pebbleengine.Open(d.OldLog(), pebbleengine.Options{WAL: true})
	if err != nil {
		t.Fatal(err)
	}
	b := log.NewBatch(false)
	put := func(key, body []byte) { err = errors.Join(err, b.Set(key, sealed(key, body))) }
	put(nodeKey, []byte(identity))
	record := initialKey(2)[:9:9]
	put(append(record, recordInitial), state)
	put(append(record, recordHard), []byte{6, 1, 10})
	for i, e := range entries {
		put(binary.BigEndian.AppendUint64(append(record, recordEntry), uint64(11+i)), e)
	}
	if err := errors.Join(err, b.Commit(true), log.Close()); err != nil {
		t.Fatal(err)
	}
	return d
}

func TestConvert(t *testing.T) {
	d := written(t, noop, advance)
	if err := Convert(d, slog.New(slog.DiscardHandler)); err != nil || d.Outdated() {
		t.Fatal(err)
	}
	p, err := openPair(d, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer p.close()
	store, err := logstore.Open(p.log)
	if err != nil {
		t.Fatal(err)
	}
	log := store.Log(base.DefaultRange)
	if log.Truncated() != command.FirstMark || log.Last() != command.FirstMark.Index || log.HardState().Term != 7 {
		t.Errorf("the log begins at %v and ends at %d, %+v", log.Truncated(), log.Last(), log.HardState())
	}
	value, _, err := p.state.Get(keys.RangeState(base.DefaultRange))
	if err != nil {
		t.Fatal(err)
	}
	if st, err := command.DecodeState(value); err != nil || st.Descriptor.NextReplica != 2 || st.Replica != 1 {
		t.Errorf("%+v %v", st, err)
	}
}

// A node that was killed has writes in its log that are missing from its state store, so it cannot
// be converted.
func TestConvertRejectsUnappliedWrites(t *testing.T) {
	d := written(t, noop, txn)
	err := Convert(d, slog.New(slog.DiscardHandler))
	if f := fault.As(err); fault.KindOf(err) != fault.Invalid || f.Remedy == "" || !d.Outdated() {
		t.Errorf("%v", err)
	}
}
