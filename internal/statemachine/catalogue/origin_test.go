package catalogue

import (
	"maps"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
)

func TestSuccessorsAreRestoredKeyspacesOfTheSameName(t *testing.T) {
	existing := []Keyspace{
		{ID: 10, Name: "orders (being restored)"}, {ID: 11, Name: "orders"},
		{ID: 12, Name: "carts"}, // created, not restored
		{ID: 13, Name: "users (being restored)"},
	}
	origins := []Origin{
		{Keyspace: 4, Name: "orders"}, {Keyspace: 5, Name: "carts"}, {Keyspace: 6, Name: "users"},
		{Keyspace: 7, Name: "orders"}, {Keyspace: 10, Name: "orders"}, {Keyspace: 11, Name: "orders"},
		{Keyspace: 13, Name: "users"},
	}
	want := map[base.KeyspaceID]base.KeyspaceID{4: 11, 6: 13, 7: 11}
	if got := Successors(existing, origins); !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestSuccessorsWaitAfterAbortedRestore(t *testing.T) {
	aborted := []Origin{{Keyspace: 4, Name: "orders"}, {Keyspace: 5, Name: "orders" + InterimSuffix}}
	for what, x := range map[string]struct {
		existing []Keyspace
		origins  []Origin
		want     base.KeyspaceID
	}{
		"no keyspace of the name":    {nil, aborted, NameRef("orders")},
		"one was created":            {[]Keyspace{{ID: 6, Name: "orders"}}, aborted, 6},
		"and deleted on purpose too": {nil, append(aborted[:2:2], Origin{Keyspace: 6, Name: "orders"}), 0},
	} {
		if got := Successors(x.existing, x.origins)[4]; got != x.want {
			t.Errorf("%s: the successor is %d, want %d", what, got, x.want)
		}
	}
}

// Name references are stored in guards.
func TestNameRefIsStable(t *testing.T) {
	if id := NameRef("orders"); id != 0x4705a2b6c0348239 || !IsNameRef(id) || IsNameRef(base.DefaultKeyspace) {
		t.Errorf("got %#x", uint64(id))
	}
}
