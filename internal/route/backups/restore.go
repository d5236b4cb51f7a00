package backups

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/almanacdb/almanac/internal/machine/access"
	"github.com/almanacdb/almanac/internal/machine/catalogue"
	"github.com/almanacdb/almanac/internal/machine/command"
	"github.com/almanacdb/almanac/internal/machine/mvcc"
	"github.com/almanacdb/almanac/internal/machine/timeline"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/words/base"
	"github.com/almanacdb/almanac/internal/words/fault"
	"github.com/almanacdb/almanac/internal/words/keys"
	"github.com/almanacdb/almanac/internal/words/plant"
)

// Owner is a keyspace or a topic in a backup; the other one is nil.
type Owner struct {
	Keyspace *catalogue.Keyspace
	Topic    *catalogue.Topic
	Groups   []catalogue.Group // of the topic
	Made     base.Timestamp    // when the record of a keyspace was made
}

// Span returns the span of an owner's records.
func (o *Owner) Span() base.Span {
	if o.Topic != nil {
		return o.Topic.Span()
	}
	return keys.KeyspaceSpan(o.Keyspace.ID)
}

// Access returns who may do what, as of a moment.
func (b *Backups) Access(ctx context.Context, at base.Timestamp) (*access.Book, error) {
	reply, err := b.opts.Router.Read(ctx, wire.ReadRequest{At: at, Reads: []wire.Read{{Span: catalogue.AccessSpan()}}})
	if err != nil {
		return nil, err
	}
	all := catalogue.NewMemory()
	for _, kv := range reply.Results[0].KVs {
		if err := all.Put(kv.Key, kv.Value); err != nil {
			return nil, err
		}
	}
	return all.Book(), nil
}

// Catalogue returns the keyspaces and topics as of a moment, without the one that holds the catalogue.
func (b *Backups) Catalogue(ctx context.Context, at base.Timestamp) (list []Owner, err error) {
	reply, err := b.opts.Router.Read(ctx, wire.ReadRequest{At: at, Reads: []wire.Read{{Span: catalogue.KeyspacesSpan()}, {Span: catalogue.TopicsSpan()}, {Span: catalogue.AllGroupsSpan()}}})
	if err != nil {
		return nil, err
	}
	all, made := catalogue.NewMemory(), make(map[string]base.Timestamp)
	for _, table := range reply.Results {
		for _, kv := range table.KVs {
			if err := all.Put(kv.Key, kv.Value); err != nil {
				return nil, err
			}
			made[string(kv.Key)] = kv.CreateRevision
		}
	}
	for _, k := range all.Keyspaces.All() {
		if k.ID != base.SystemKeyspace {
			list = append(list, Owner{Keyspace: k, Made: made[string(catalogue.KeyspaceKey(k.Name))]})
		}
	}
	for _, t := range all.Topics.All() {
		o := Owner{Topic: t}
		for g := range all.Groups.In(catalogue.GroupsSpan(t.ID)) {
			if !g.Deleted {
				o.Groups = append(o.Groups, *g)
			}
		}
		list = append(list, o)
	}
	return list, nil
}

// Target is where an owner's records are restored to. Users see it once Open has given it its name.
type Target struct {
	Owner   Owner // as it is in the backup
	Name    string
	ID      uint64 // of the new keyspace or topic
	Restore command.Restore
	Parts   []Part // in the order of their keys; those that load records have none
	// Keyspaces are those that guards of a topic's events look at, by their ids in the backup, with their present ones.
	Keyspaces map[uint64]uint64

	place wire.Place // that it gets
}

// Part is a range that the owner had in the backup, with what it lacked.
type Part struct {
	Start   []byte         // the first key, if the owner is a keyspace
	From    base.Partition // the first one, if the owner is a topic
	Horizon base.Timestamp
	Gaps    command.Gaps
}

// lacks returns what none of the ranges may show: versions below the horizon, and what was written in the gaps.
func (t *Target) lacks() (horizon base.Timestamp, gaps command.Gaps) {
	for i := range t.Parts {
		horizon = max(horizon, t.Parts[i].Horizon)
		gaps = append(gaps, t.Parts[i].Gaps...)
	}
	slices.SortFunc(gaps, func(a, b command.Gap) int { return cmp.Compare(a.After, b.After) })
	return horizon, slices.Compact(gaps)
}

// checkTime says why a target cannot come back as of the moment that was asked for; nil if it can.
func (t *Target) checkTime() error {
	until := t.Restore.Until
	if until == t.Restore.Backup {
		return nil
	}
	if t.Owner.Topic != nil {
		return fault.New(fault.Invalid, "topic %q can't come back as of revision %d: only keys have a history", t.Owner.Topic.Name, until).
			WithRemedy("restore it as of the backup, or use an earlier one")
	}
	horizon, gaps := t.lacks()
	switch gap, in := gaps.Around(until); {
	case until > t.Restore.Backup:
		return fault.New(fault.FutureRevision, "revision %d is later than the backup, which is from revision %d", until, t.Restore.Backup).
			WithRemedy("use a later backup, or an earlier time")
	case until < t.Owner.Made && len(gaps) == 0: // one that was restored is older than its record
		return fault.New(fault.NotFound, "there was no keyspace %q at revision %d: it was made at %d", t.Owner.Keyspace.Name, until, t.Owner.Made).
			WithRemedy("use a later time")
	case until < horizon:
		return fault.New(fault.Compacted, "revision %d is earlier than the history of keyspace %q in this backup, which begins at %d", until, t.Owner.Keyspace.Name, horizon).
			WithRemedy("use an earlier backup, or a later time")
	case in:
		return fault.New(fault.Compacted, "revision %d is in a time that the keyspace %q has missed, from %d to %d, because it had been restored itself",
			until, t.Owner.Keyspace.Name, gap.After, gap.Before).WithRemedy("use a time before or after that")
	}
	return nil
}

// whileRestored stands behind the name of a keyspace or topic while it is being restored.
const whileRestored = " (being restored)"

// interim returns the name that a target has until it is opened. If that would be too long, a hash stands for the end of its own.
func (t *Target) interim() string {
	name := t.Name
	if room := catalogue.MaxNameLength - len(whileRestored); len(name) > room {
		hash := fmt.Sprintf("~%016x", xxhash.Sum64String(name))
		name = strings.ToValidUTF8(name[:room-len(hash)], "") + hash
	}
	return name + whileRestored
}

// Check says why a target cannot be restored; nil if it can. If it resumes a restore that has ended, it gives the target its id.
func (b *Backups) Check(ctx context.Context, t *Target, resumes bool) error {
	o, name := t.Owner, t.Name
	if err := t.checkTime(); err != nil {
		return err
	}
	now, err := b.opts.Router.FreshTimestamp(ctx)
	if early := t.Restore.Backup.Millis() + leads - now.Millis(); err == nil && early >= 0 && early <= leads { // the backup was made a moment ago
		select {
		case <-time.After(time.Duration(early+1) * time.Millisecond):
		case <-ctx.Done():
		}
		now, err = b.opts.Router.FreshTimestamp(ctx)
	}
	switch from := t.Restore.Backup; {
	case err != nil:
		return err
	case b.opts.Store.Level() < command.LoadLevel:
		return fault.New(fault.Unavailable, "not every node of the cluster is known to support backups").
			WithRemedy("try again in a moment; if it stays so, run this version on all nodes")
	case now.Millis() <= from.Millis()+leads:
		early := time.Duration(from.Millis()+leads-now.Millis()) * time.Millisecond
		return fault.New(fault.FutureRevision, "the backup is from revision %d, which this cluster reaches in %v: it is at %d", from, early.Round(time.Second), now).
			WithRemedy("if the clocks of the nodes are late, set them right; if not, restore an earlier backup, or wait")
	}
	if err := b.fit(ctx, t); err != nil {
		return err
	}
	there, err := b.there(ctx, t)
	blocks := "exists already"
	switch {
	case err != nil || there == 0:
		return err
	case resumes && b.restored(ctx, t, there):
		t.ID = there
		return nil
	case isDefault(o.Keyspace, name):
		if blocks = "has keys"; resumes { // some of its ranges have opened, and each knows what it has
			return nil
		}
	}
	return fault.New(fault.AlreadyExists, "%s %q %s", o.what(), name, blocks).
		WithRemedy("restore that of the backup under another name: --%s %s=NAME; if a restore was interrupted, go on with --resume", o.what(), fault.Word(o.Name()))
}

// there returns the id of what has a target's name already; 0 if there is nothing. The default keyspace counts once it has keys.
func (b *Backups) there(ctx context.Context, t *Target) (uint64, error) {
	if t.Owner.Topic != nil {
		topic, _, err := router.Record(ctx, b.opts.Router, &catalogue.TopicTable, catalogue.TopicKey(t.Name))
		return uint64(topic.ID), err
	}
	if !isDefault(t.Owner.Keyspace, t.Name) {
		k, _, err := router.Record(ctx, b.opts.Router, &catalogue.KeyspaceTable, catalogue.KeyspaceKey(t.Name))
		return uint64(k.ID), err
	}
	read := wire.Read{Span: keys.KeyspaceSpan(base.DefaultKeyspace), Options: mvcc.RangeOptions{Limit: 1, KeysOnly: true}}
	reply, err := b.opts.Router.Read(ctx, wire.ReadRequest{Newest: true, Reads: []wire.Read{read}})
	switch {
	case fault.KindOf(err) == fault.Unavailable: // a restore was interrupted there
		return 0, nil
	case err != nil || len(reply.Results[0].KVs) == 0:
		return 0, err
	}
	return uint64(base.DefaultKeyspace), nil
}

// restored says whether a keyspace or topic has all that a target is to have, because an earlier restore of the same has ended.
func (b *Backups) restored(ctx context.Context, t *Target, id uint64) bool {
	span := keys.KeyspaceSpan(base.KeyspaceID(id))
	if t.Owner.Topic != nil {
		span = keys.PartitionSpan(base.TopicID(id), 0, 1) // it got its name once all had theirs
	}
	return b.load(ctx, t, span, &command.Load{Resumes: true}) == nil
}

// isDefault says whether a keyspace is restored as the default one, which is always there.
func isDefault(k *catalogue.Keyspace, name string) bool {
	return k != nil && k.ID == base.DefaultKeyspace && name == k.Name
}

// leads is by how many ms the clocks of ranges may be ahead of the oracle, with room to spare (E2).
const leads = 100

func (t *Target) span() base.Span {
	if t.Owner.Topic != nil {
		return keys.PartitionSpan(base.TopicID(t.ID), 0, base.Partition(t.Owner.Topic.Partitions))
	}
	return keys.KeyspaceSpan(base.KeyspaceID(t.ID))
}

// load has each range of a span load its part.
func (b *Backups) load(ctx context.Context, t *Target, span base.Span, l *command.Load) error {
	h := command.Header{Kind: command.KindLoad}
	if l.Opens {
		now, err := b.opts.Router.FreshTimestamp(ctx)
		if err != nil {
			return err
		}
		h.Time = now
	}
	return b.opts.Router.ProposeEach(ctx, span, h, true, func(part base.Span) any {
		own := *l
		own.Restore, own.Span = t.Restore, part
		return &own
	})
}

// Load brings records of a backup to a target, which belongs to the same owner as they did. If it resumes, it first looks whether an
// interrupted restore has brought them.
func (b *Backups) Load(ctx context.Context, t *Target, packed []byte, resumes bool) error {
	all, err := command.Records(packed)
	if err != nil {
		return err
	}
	records := all[:0]
	for i := range all {
		if err := all[i].Check(); err != nil {
			return err
		}
		r, wanted, err := t.own(all[i])
		if err != nil {
			return err
		}
		if wanted {
			records = append(records, r)
		}
	}
	if len(records) == 0 {
		return nil
	}
	first := slices.MinFunc(records, func(a, b command.Record) int { return bytes.Compare(a.Logical, b.Logical) })
	last := slices.MaxFunc(records, func(a, b command.Record) int { return bytes.Compare(a.Logical, b.Logical) })
	hull := base.Span{Start: first.Logical, End: base.PointSpan(last.Logical).End}
	load := func(looks bool) error {
		return b.opts.Router.ProposeEach(ctx, hull, command.Header{Kind: command.KindLoad}, true, func(part base.Span) any {
			var some []byte
			if !looks {
				some = make([]byte, 0, len(packed)+len(packed)/8)
			}
			for i := range records {
				if !part.ContainsKey(records[i].Logical) {
					continue
				}
				some = command.AppendRecord(some, records[i].Key, records[i].Value)
				if looks { // a command came as a whole, or not at all
					break
				}
			}
			return &command.Load{Restore: t.Restore, Span: part, Resumes: looks, Records: command.Pack(some)}
		})
	}
	if resumes {
		if err := load(true); fault.KindOf(err) != fault.NotFound {
			return err
		}
	}
	return load(false)
}

// own returns a record of the owner in the backup as one of the target, and whether that is to have it.
func (t *Target) own(r command.Record) (_ command.Record, wanted bool, err error) {
	f, logical, suffix, err := keys.Decode(r.Key)
	if err != nil || !t.Owner.Span().ContainsKey(logical) {
		return r, false, fault.New(fault.Corrupt, "key %x in the backup does not belong to what is restored", r.Key)
	}
	if t.Owner.Topic != nil {
		var p base.PartitionID
		if p, err = keys.DecodePartition(logical); err == nil {
			p.Topic = base.TopicID(t.ID)
			r.Logical = keys.Partition(p)
		}
		if err == nil && f == keys.FamilyTimeline {
			err = t.moveGuard(r.Value)
		}
		wanted = true
	} else {
		var at base.Timestamp
		if at, err = keys.VersionTimestamp(suffix); err == nil {
			wanted = at <= t.Restore.Until
			r.Logical = keys.User(base.KeyspaceID(t.ID), keys.UserKey(logical))
		}
	}
	r.Key = append(keys.AppendPrefix(nil, f, r.Logical), suffix...)
	return r, wanted, err
}

// moveGuard has the guard of an event, if it has one, look at the keyspace that has taken the place of its own.
func (t *Target) moveGuard(event []byte) error {
	guard, err := timeline.GuardOf(event)
	if len(guard) > 0 {
		mvcc.MoveGuard(guard, func(old base.KeyspaceID) base.KeyspaceID { return base.KeyspaceID(t.Keyspaces[uint64(old)]) })
	}
	return err
}

// Open lets users see what was restored.
func (b *Backups) Open(ctx context.Context, targets []Target) error {
	open := &wire.OpenRestored{}
	for i := range targets {
		t := &targets[i]
		horizon, gaps := t.lacks()
		if err := b.load(ctx, t, t.span(), &command.Load{Opens: true, Horizon: horizon, Gaps: gaps}); err != nil {
			return fmt.Errorf("cannot open what was restored for %q: %w", t.Name, err)
		}
		open.Owners = append(open.Owners, t.restored())
	}
	_, err := b.opts.Router.AskPlacement(ctx, &wire.PlacementRequest{OpenRestored: open})
	return err
}

// restored says what placement is to give its name. Groups come back paused: they would get events again that they acked after the backup.
func (t *Target) restored() wire.Restored {
	r := wire.Restored{Name: t.Name}
	if t.Owner.Topic == nil {
		r.Keyspace = base.KeyspaceID(t.ID)
	} else {
		r.Topic = base.TopicID(t.ID)
	}
	for _, g := range t.Owner.Groups {
		g.Policy.Paused = !plant.On(plant.GroupsRun)
		g.Policy.Version++ // the next one who asks for the group tells all partitions
		g.Ready = false
		r.Groups = append(r.Groups, g)
	}
	return r
}
