package backups

import (
	"context"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Abort discards the data of all unfinished restores, and returns the affected keyspaces and
// topics. It deletes the keyspaces and topics that those restores created. The default keyspace
// cannot be deleted, so Abort only removes the partly restored data and reopens the keyspace to
// clients. A cluster that waits for a restore stops waiting.
func (b *Backups) Abort(ctx context.Context) (aborted []Owner, err error) {
	owners, err := b.Catalogue(ctx, 0)
	if err != nil {
		return nil, err
	}
	for i := range owners {
		o := &owners[i]
		discard := func(*contents) error { return b.delete(ctx, o) }
		if isDefault(o.Keyspace, o.Name()) {
			discard = func(c *contents) error { return b.reopen(ctx, o.Keyspace, c) }
		} else if !o.hasInterimName() {
			continue
		}
		c, err := b.inspect(ctx, o)
		if err == nil && c.partial(o) {
			aborted, err = append(aborted, *o), discard(c)
		}
		if err != nil {
			return nil, fmt.Errorf("cannot abort the restore of %s %q: %w", o.kind(), o.Name(), err)
		}
	}
	return aborted, b.endWait(ctx)
}

// delete deletes a keyspace or topic.
func (b *Backups) delete(ctx context.Context, o *Owner) error {
	if o.Topic != nil {
		return b.opts.Events.DeleteTopic(ctx, o.Topic.Name)
	}
	request := &wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: o.Keyspace.Name}}
	_, err := b.opts.Router.CallPlacement(ctx, request)
	return err
}

// reopen aborts the restore of a keyspace that cannot be deleted. It sends an empty Load command to
// each range that is still being restored. That command clears the range and makes it available
// again. Ranges that are already available keep their keys, because clients might have written to
// them.
func (b *Backups) reopen(ctx context.Context, k *catalogue.Keyspace, c *contents) error {
	name, err := b.opts.Router.FreshTimestamp(ctx)
	if err != nil {
		return err
	}
	nothing := &Target{Restore: command.Restore{Name: name}}
	for _, span := range base.Union(c.loading) {
		if err := b.load(ctx, nothing, span, name, &command.Load{Begins: true, Opens: true}); err != nil {
			return err
		}
	}
	origin := catalogue.Origin{Keyspace: k.ID, Name: k.Name}
	// Record when the keyspace was opened to clients, but only if it has never been written to.
	// Recording that time would hide any earlier writes from the next restore. That restore must
	// see them, so that it can warn that it erases their history.
	if c.lastWrite == 0 {
		origin.Opened = name
	}
	return b.record(ctx, origin)
}
