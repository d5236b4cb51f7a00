package client

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// Backups exports and imports the data of a cluster. The commands "almanac backup" and "almanac
// restore" are built on it. Its methods use the protobuf messages of the API.
type Backups struct{ c *Client }

// Begin takes a consistent snapshot of the cluster. Taking the snapshot pauses all writes for a few
// milliseconds. The argument `without` lists the keyspaces and topics to exclude from the snapshot.
func (b *Backups) Begin(ctx context.Context, without ...string) (*almanacv1.BackupsBeginResponse, error) {
	response := new(almanacv1.BackupsBeginResponse)
	if err := b.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Backups_Begin_FullMethodName,
		&almanacv1.BackupsBeginRequest{Without: without}, response); err != nil {
		return nil, err
	}
	return response, nil
}

// Chunk returns a range's next records from the snapshot that [Backups.Begin] took. A busy node
// throttles the call, so that other clients are not slowed down.
func (b *Backups) Chunk(
	ctx context.Context, r *almanacv1.BackupsChunkRequest,
) (*almanacv1.BackupsChunkResponse, error) {
	response := new(almanacv1.BackupsChunkResponse)
	b.c.pool.FollowSoon()
	// Send the call to the node that has the records. Unlike other reads, do not hedge this call: a
	// second request would make that node read the records twice.
	a := transport.Call{Pool: b.c.pool, Class: retry.Unhedged, Target: transport.NodeTarget(r.GetNodeId())}
	if err := a.Unary(ctx, almanacv1.Backups_Chunk_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response, nil
}

// End releases the snapshot that [Backups.Begin] took.
func (b *Backups) End(ctx context.Context, r *almanacv1.BackupsEndRequest) error {
	return b.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Backups_End_FullMethodName,
		r, new(almanacv1.BackupsEndResponse))
}

// Load performs one step of a restore. Every step is safe to retry.
func (b *Backups) Load(ctx context.Context, r *almanacv1.BackupsLoadRequest) (*almanacv1.BackupsLoadResponse, error) {
	response := new(almanacv1.BackupsLoadResponse)
	if err := b.c.pool.Unary(ctx, retry.Rerunnable, almanacv1.Backups_Load_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response, nil
}
