package client

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Backups gives and takes what a cluster holds, in the messages of the API. "almanac backup" and
// "almanac restore" store it.
type Backups struct{ c *Client }

// Begin finds the moment of a backup, for which all writes wait for some milliseconds. It leaves
// out the keyspaces and topics with some names.
func (b *Backups) Begin(ctx context.Context, without ...string) (*almanacv1.BackupsBeginResponse, error) {
	response := new(almanacv1.BackupsBeginResponse)
	if err := b.c.unary(ctx, nonIdempotent, almanacv1.Backups_Begin_FullMethodName,
		&almanacv1.BackupsBeginRequest{Without: without}, response); err != nil {
		return nil, err
	}
	return response, nil
}

// Chunk returns records of a range as of the moment. A busy node lets the call wait, so that its
// other clients go first.
func (b *Backups) Chunk(
	ctx context.Context, r *almanacv1.BackupsChunkRequest,
) (*almanacv1.BackupsChunkResponse, error) {
	response := new(almanacv1.BackupsChunkResponse)
	b.c.followSoon()
	// The call goes to the node that has the records. Unlike a read it is not sent again while it
	// waits, or that node would read them twice.
	a := attempts{c: b.c, kind: unhedged, to: Node(r.GetNodeId()), key: []byte{}}
	if err := a.unary(ctx, almanacv1.Backups_Chunk_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response, nil
}

// End says that the moment is no longer needed.
func (b *Backups) End(ctx context.Context, r *almanacv1.BackupsEndRequest) error {
	return b.c.unary(ctx, idempotent, almanacv1.Backups_End_FullMethodName, r, new(almanacv1.BackupsEndResponse))
}

// Load does a step of a restore. Each may be repeated.
func (b *Backups) Load(ctx context.Context, r *almanacv1.BackupsLoadRequest) (*almanacv1.BackupsLoadResponse, error) {
	response := new(almanacv1.BackupsLoadResponse)
	if err := b.c.unary(ctx, rerunnable, almanacv1.Backups_Load_FullMethodName, r, response); err != nil {
		return nil, err
	}
	return response, nil
}
