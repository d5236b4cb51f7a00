package router

import (
	"context"

	"github.com/almanacdb/almanac/internal/machine/catalogue"
	"github.com/almanacdb/almanac/internal/words/base"
)

// Successors maps ids that guards may contain, but that no keyspace has, to the keyspaces that
// those guards read: the ids of deleted keyspaces that were restored, and name references.
func (r *Router) Successors(ctx context.Context) (map[base.KeyspaceID]base.KeyspaceID, error) {
	existing, err := r.Keyspaces(ctx)
	if err != nil {
		return nil, err
	}
	origins, err := Records(ctx, r, &catalogue.OriginTable, catalogue.KeyspaceOriginsSpan(), false)
	if err != nil {
		return nil, err
	}
	successors := catalogue.Successors(existing, origins)
	for i := range existing {
		if k := &existing[i]; k.ID != base.SystemKeyspace {
			successors[catalogue.NameRef(k.Name)] = k.ID
		}
	}
	return successors, nil
}
