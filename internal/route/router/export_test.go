package router

import "github.com/almanacdb/almanac/internal/core/base"

// CatalogueChanged invalidates the keyspace cache, as the reply to a heartbeat would.
func (r *Router) CatalogueChanged(at base.Timestamp) { r.invalidate(at) }
