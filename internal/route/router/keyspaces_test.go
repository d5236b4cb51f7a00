package router_test

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// A name is looked up again after the catalogue has changed, so that it resolves to the keyspace
// that currently has it. Keys of a deleted keyspace have no range.
func TestKeyspaceCacheFollowsCatalogue(t *testing.T) {
	r := routertest.New(t).Routers[1]
	made := func(name string, id base.KeyspaceID) base.Timestamp {
		t.Helper()
		record := catalogue.KeyspaceTable.Encode(&catalogue.Keyspace{ID: id, Name: name})
		_, at, err := r.Txn(t.Context(), base.RequestAttempt{},
			mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(catalogue.KeyspaceKey(name)), Value: record}))
		if err != nil {
			t.Fatal(err)
		}
		return at
	}
	wants := func(name string, want base.KeyspaceID, kind fault.Kind) {
		t.Helper()
		if id, err := r.Keyspace(t.Context(), name); id != want || fault.KindOf(err) != kind ||
			err != nil && fault.As(err).Remedy == "" {
			t.Errorf("keyspace %q is %d, %v", name, id, err)
		}
	}
	made("system", base.SystemKeyspace)
	r.CatalogueChanged(made("k", 10))
	wants("k", 10, 0)
	again := made("k", 11)
	wants("k", 10, 0)
	if id, ok := r.KnownKeyspace("k"); id != 10 || !ok {
		t.Errorf("known as %d, %v", id, ok)
	}
	if a, b := r.KeyspaceName(10), r.KeyspaceName(12); a != "k" || b != "" {
		t.Errorf("named %q and %q", a, b)
	}
	r.CatalogueChanged(again)
	wants("k", 11, 0)
	wants("", base.DefaultKeyspace, 0)
	wants("default", base.DefaultKeyspace, 0)
	wants("x", 0, fault.NotFound)
	wants("a/b", 0, fault.Invalid)
	wants("system", 0, fault.Invalid)

	gone := mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(keys.User(10, []byte("a")))})
	if _, _, err := r.Txn(t.Context(), base.RequestAttempt{}, gone); fault.KindOf(err) != fault.NotFound {
		t.Errorf("a write to a deleted keyspace: %v", err)
	}
	if _, err := r.Compact(t.Context(), base.KeyspaceID(10), 1); fault.KindOf(err) != fault.NotFound {
		t.Errorf("a compaction of a deleted keyspace: %v", err)
	}
}

// One range, or the ranges of one keyspace, can be read from the catalogue without reading all
// others.
func TestRangesReadsOnlyRequestedDescriptors(t *testing.T) {
	c := routertest.New(t, "g", "m")
	r := c.Routers[1]
	for key, want := range map[string]base.RangeID{
		"a": c.Ranges[0].Range, "g": c.Ranges[1].Range, "l": c.Ranges[1].Range, "z": c.Ranges[2].Range,
	} {
		after := catalogue.RangesAfter(keys.User(base.DefaultKeyspace, []byte(key)))
		if list, err := r.Ranges(t.Context(), after, 1); err != nil || len(list) != 1 || list[0].Range != want {
			t.Errorf("%s is in range %d, not %v: %v", key, want, list, err)
		}
	}
	for id, want := range map[base.KeyspaceID]int{base.DefaultKeyspace: 3, 99: 0} {
		if list, err := r.Ranges(t.Context(), catalogue.RangesOf(keys.KeyspaceSpan(id)), 0); err != nil ||
			len(list) != want {
			t.Errorf("keyspace %d has %d ranges, not %d: %v", id, len(list), want, err)
		}
	}
}
