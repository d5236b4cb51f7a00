package router

import "github.com/almanacdb/almanac/internal/core/base"

// CatalogueChanged is what the answer to a heartbeat tells.
func (r *Router) CatalogueChanged(at base.Timestamp) { r.invalidate(at) }
