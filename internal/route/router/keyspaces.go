package router

import (
	"context"
	"sync"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// keyspaceNames resolves keyspace names to IDs, and caches the IDs until the catalogue changes. A
// stale entry cannot send a request to the wrong keyspace, because IDs are never reused. A request
// with the ID of a deleted keyspace simply finds no range.
type keyspaceNames struct {
	router       *Router
	defaultSince atomic.Uint64 // see DefaultKeyspaceSince; 0 until it has been read

	mu     sync.RWMutex
	asOf   base.Timestamp // time of the latest catalogue change that this node knows of
	byName map[string]namedKeyspace
}

// namedKeyspace is a cache entry: the keyspace to which a name currently refers.
type namedKeyspace struct {
	id    base.KeyspaceID
	since base.Timestamp // when the keyspace got this name
}

// invalidate tells the cache that the catalogue last changed at the time asOf. It clears the cache,
// unless it was already cleared for that change.
func (c *keyspaceNames) invalidate(asOf base.Timestamp) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if asOf > c.asOf || c.byName == nil {
		c.asOf = max(asOf, c.asOf)
		c.byName = make(map[string]namedKeyspace)
	}
}

// KnownKeyspace returns the ID of a keyspace if it is cached. An empty name means the default
// keyspace.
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

// KeyspaceName returns the name of a keyspace, or "" if it is not cached.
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

// Keyspace returns the ID of the named keyspace. It rejects the system keyspace, which users may
// not access.
func (c *keyspaceNames) Keyspace(ctx context.Context, name string) (base.KeyspaceID, error) {
	id, _, err := c.KeyspaceSince(ctx, name)
	return id, err
}

// KeyspaceSince is like Keyspace, but also returns the timestamp at which the keyspace got its
// name. At earlier timestamps the name referred to another keyspace, or to none. For the default
// keyspace it returns 0, so that local reads need no quorum; see DefaultKeyspaceSince.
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
			"the keyspace %q is reserved for Almanac's internal catalogue and cannot be accessed", name).
			WithRemedy("use another keyspace; `almanac keyspace list` shows them")
	}
	return list[0].ID, kvs[0].CreateRevision, nil
}

// DefaultKeyspaceSince returns the timestamp at which the default keyspace was created, together
// with the cluster.
func (c *keyspaceNames) DefaultKeyspaceSince(ctx context.Context) (base.Timestamp, error) {
	if c.defaultSince.Load() == 0 {
		_, kvs, err := c.load(ctx, base.PointSpan(catalogue.KeyspaceKey("default")), true)
		if err != nil {
			return 0, err
		}
		c.defaultSince.Store(uint64(kvs[0].CreateRevision))
	}
	return base.Timestamp(c.defaultSince.Load()), nil
}

// Keyspaces returns all keyspaces, sorted by name.
func (c *keyspaceNames) Keyspaces(ctx context.Context) ([]catalogue.Keyspace, error) {
	all, _, err := c.load(ctx, catalogue.KeyspacesSpan(), true)
	return all, err
}

// load reads keyspaces from the catalogue. It returns the decoded keyspaces and their raw records.
// It also caches every keyspace except the system keyspace. If the cache was invalidated during the
// read, load caches nothing.
func (c *keyspaceNames) load(
	ctx context.Context, span base.Span, mustExist bool,
) ([]catalogue.Keyspace, []mvcc.KeyValue, error) {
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
