package router

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Successors returns a map from the keyspace IDs stored in guards to the keyspaces that those IDs
// now stand for. A guard is an event's condition on keys. The map has two kinds of entry:
//   - If a keyspace was deleted and then restored, its old ID maps to the restored keyspace.
//   - A placeholder ID for a name (catalogue.NameRef) maps to the keyspace with that name.
func (r *Router) Successors(ctx context.Context) (map[base.KeyspaceID]base.KeyspaceID, error) {
	results, _, err := r.Range(ctx, SuccessorReads(), 0, false)
	if err != nil {
		return nil, err
	}
	return DecodeSuccessors(results)
}

// SuccessorReads returns the catalogue reads that Successors executes at one timestamp.
func SuccessorReads() []mvcc.Op {
	return []mvcc.Op{
		{Kind: mvcc.OpRange, Span: catalogue.KeyspacesSpan()},
		{Kind: mvcc.OpRange, Span: catalogue.KeyspaceOriginsSpan()},
	}
}

// DecodeSuccessors builds the map described at Router.Successors. Its argument holds the results of
// the reads from SuccessorReads.
func DecodeSuccessors(results []mvcc.RangeResult) (map[base.KeyspaceID]base.KeyspaceID, error) {
	existing, err := mvcc.DecodeValues(results[0].KVs, catalogue.KeyspaceTable.Decode)
	if err != nil {
		return nil, err
	}
	origins, err := mvcc.DecodeValues(results[1].KVs, catalogue.OriginTable.Decode)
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
