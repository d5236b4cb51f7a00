package router

import (
	"context"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// keyspaceNames finds keyspaces by name. It remembers their ids until the catalogue changes. An id is never
// used again, so an outdated one does no harm: no range has its keys.
type keyspaceNames struct {
	router *Router

	mu     sync.RWMutex
	asOf   base.Timestamp // when the catalogue last changed, as far as this node knows
	byName map[string]namedKeyspace
}

// namedKeyspace is the keyspace that has a name.
type namedKeyspace struct {
	id    base.KeyspaceID
	since base.Timestamp // when it got the name
}

// invalidate forgets all if the catalogue has changed.
func (c *keyspaceNames) invalidate(asOf base.Timestamp) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if asOf > c.asOf || c.byName == nil {
		c.asOf, c.byName = max(asOf, c.asOf), make(map[string]namedKeyspace)
	}
}

// KnownKeyspace returns the id of a keyspace if this node remembers it. An empty name means the
// default keyspace.
func (c *keyspaceNames) KnownKeyspace(name string) (base.KeyspaceID, bool) {
	k, ok := c.cached(name)
	return k.id, ok
}

func (c *keyspaceNames) cached(name string) (namedKeyspace, bool) {
	if name == "" || name == "default" {
		return namedKeyspace{id: base.DefaultKeyspace}, true
	}
	c.mu.RLock()
	defer c.mu.RUnlock()
	k, ok := c.byName[name]
	return k, ok
}

// KeyspaceName returns the name of a keyspace, or "" if this node does not remember it.
func (c *keyspaceNames) KeyspaceName(id base.KeyspaceID) string {
	switch id {
	case base.DefaultKeyspace:
		return "default"
	case base.SystemKeyspace:
		return "system"
	}
	c.mu.RLock()
	defer c.mu.RUnlock()
	for name, known := range c.byName {
		if known.id == id {
			return name
		}
	}
	return ""
}

// Keyspace returns the id of a keyspace that users may read and write.
func (c *keyspaceNames) Keyspace(ctx context.Context, name string) (base.KeyspaceID, error) {
	id, _, err := c.KeyspaceSince(ctx, name)
	return id, err
}

// KeyspaceSince is Keyspace, and also returns when the keyspace got its name. At earlier timestamps
// the name meant another keyspace, or none.
func (c *keyspaceNames) KeyspaceSince(ctx context.Context, name string) (base.KeyspaceID, base.Timestamp, error) {
	if k, ok := c.cached(name); ok {
		return k.id, k.since, nil
	}
	if err := catalogue.CheckName("keyspace", name); err != nil {
		return 0, 0, err
	}
	list, kvs, err := c.load(ctx, base.PointSpan(catalogue.KeyspaceKey(name)), false)
	switch {
	case err != nil:
		return 0, 0, err
	case len(list) == 0:
		return 0, 0, catalogue.UnknownKeyspace(name)
	case list[0].ID == base.SystemKeyspace:
		return 0, 0, fault.New(fault.Invalid,
			"the keyspace %q holds the catalogue, which only Almanac reads and writes", name).
			WithRemedy("use another keyspace: almanac keyspace list")
	}
	return list[0].ID, kvs[0].CreateRevision, nil
}

// Keyspaces returns all keyspaces, by name.
func (c *keyspaceNames) Keyspaces(ctx context.Context) ([]catalogue.Keyspace, error) {
	all, _, err := c.load(ctx, catalogue.KeyspacesSpan(), true)
	return all, err
}

// load reads keyspaces and their records from the catalogue. It caches those that users may read
// and write, unless the catalogue changes meanwhile.
func (c *keyspaceNames) load(ctx context.Context, span base.Span, mustExist bool) ([]catalogue.Keyspace, []mvcc.KeyValue, error) {
	c.mu.RLock()
	asOf := c.asOf
	c.mu.RUnlock()
	kvs, err := c.router.encodedRecords(ctx, wire.Read{Span: span}, mustExist)
	if err != nil {
		return nil, nil, err
	}
	list, err := mvcc.DecodeValues(kvs, catalogue.KeyspaceTable.Decode)
	if err != nil {
		return nil, nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range list {
		if asOf == c.asOf && list[i].ID != base.SystemKeyspace {
			c.byName[list[i].Name] = namedKeyspace{list[i].ID, kvs[i].CreateRevision}
		}
	}
	return list, kvs, nil
}
