package backups

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Owner is a keyspace or a topic in a backup. Exactly one of Keyspace and Topic is set.
type Owner struct {
	Keyspace *catalogue.Keyspace
	Topic    *catalogue.Topic
	Groups   []catalogue.Group // the consumer groups of the topic
	Made     base.Timestamp    // when the keyspace's catalogue record was created
	Former   []base.KeyspaceID // deleted keyspaces that this one replaces in event guards
}

// Span returns the span of the keyspace or topic.
func (o *Owner) Span() base.Span {
	if o.Topic != nil {
		return o.Topic.Span()
	}
	return keys.KeyspaceSpan(o.Keyspace.ID)
}

// Access returns the users, roles and permissions as of the given timestamp.
func (b *Backups) Access(ctx context.Context, at base.Timestamp) (*rbac.Snapshot, error) {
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
	return all.AccessSnapshot(), nil
}

// Catalogue returns the keyspaces and topics as of the given timestamp, except for the system
// keyspace.
func (b *Backups) Catalogue(ctx context.Context, at base.Timestamp) (list []Owner, err error) {
	reply, err := b.opts.Router.Read(ctx, wire.ReadRequest{At: at, Reads: []wire.Read{
		{Span: catalogue.KeyspaceOriginsSpan()},
		{Span: catalogue.KeyspacesSpan()}, {Span: catalogue.TopicsSpan()}, {Span: catalogue.AllGroupsSpan()},
	}})
	if err != nil {
		return nil, err
	}
	origins, err := mvcc.DecodeValues(reply.Results[0].KVs, catalogue.OriginTable.Decode)
	if err != nil {
		return nil, err
	}
	all, made := catalogue.NewMemory(), make(map[string]base.Timestamp)
	for _, table := range reply.Results[1:] {
		for _, kv := range table.KVs {
			if err := all.Put(kv.Key, kv.Value); err != nil {
				return nil, err
			}
			made[string(kv.Key)] = kv.CreateRevision
		}
	}
	var existing []catalogue.Keyspace
	for _, k := range all.Keyspaces.All() {
		existing = append(existing, *k)
	}
	successors, former := catalogue.Successors(existing, origins), make(map[base.KeyspaceID][]base.KeyspaceID)
	for _, id := range slices.Sorted(maps.Keys(successors)) {
		former[successors[id]] = append(former[successors[id]], id)
	}
	for _, k := range all.Keyspaces.All() {
		if k.ID != base.SystemKeyspace {
			list = append(list, Owner{
				Keyspace: k, Made: made[string(catalogue.KeyspaceKey(k.Name))], Former: former[k.ID],
			})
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

// Target is the keyspace or topic into which an Owner from a backup is restored. It has an interim
// name until Open gives it its final name.
type Target struct {
	Owner   Owner // the keyspace or topic as recorded in the backup
	Name    string
	ID      uint64 // ID of the new keyspace or topic
	Restore command.Restore
	Parts   []Part // the ranges in the backup, in key order; empty in calls of Load
	// Keyspaces maps the keyspace IDs in the event guards of a topic from their values in the
	// backup to their values in this cluster.
	Keyspaces map[uint64]uint64
	// HasGroups is set if Owner.Groups is complete. Older clients omit the groups when they load
	// records.
	HasGroups bool
	// SameCluster is set if the backup was taken from this cluster, so its IDs are valid here.
	SameCluster bool

	// Complete is set by Check if an earlier run has already restored the target completely.
	Complete bool
	// ErasesUntil is set by Check if the restore erases existing history. It is the timestamp of
	// the last write in that history.
	ErasesUntil base.Timestamp
	// GuardsCanWait is set by Check if all nodes support event guards that refer to a keyspace by
	// name.
	GuardsCanWait bool

	placement wire.Place // the placement policy that the target is created with
}

// origin returns the catalogue record that identifies the source of the target's data.
func (t *Target) origin() catalogue.Origin {
	keyspace, topic := t.Owner.ids()
	source := catalogue.Source{Backup: t.Restore.Backup, Until: t.Restore.Until, ID: uint64(keyspace) + uint64(topic)}
	if t.Owner.Topic == nil {
		return catalogue.Origin{Keyspace: base.KeyspaceID(t.ID), Name: t.Name, Source: source}
	}
	var ids []byte
	for _, old := range slices.Sorted(maps.Keys(t.Keyspaces)) {
		ids = binary.AppendUvarint(binary.AppendUvarint(ids, old), t.Keyspaces[old])
	}
	return catalogue.Origin{Topic: base.TopicID(t.ID), Name: t.Name, Source: source, Guards: xxhash.Sum64(ids)}
}

// Part describes one range of the keyspace or topic in the backup: where it starts, and which
// history it lacks.
type Part struct {
	Start       []byte         // the first key, if the owner is a keyspace
	From        base.Partition // the first partition, if the owner is a topic
	GCThreshold base.Timestamp
	Gaps        command.Gaps
}

// missingHistory returns the history that at least one range in the backup lacks, and that no
// restored range may therefore serve: the versions below gcThreshold, and the writes during the
// gaps.
func (t *Target) missingHistory() (gcThreshold base.Timestamp, gaps command.Gaps) {
	for i := range t.Parts {
		gcThreshold = max(gcThreshold, t.Parts[i].GCThreshold)
		gaps = append(gaps, t.Parts[i].Gaps...)
	}
	slices.SortFunc(gaps, func(a, b command.Gap) int { return cmp.Compare(a.After, b.After) })
	return gcThreshold, slices.Compact(gaps)
}

// checkTime returns an error if the target cannot be restored to the requested point in time.
func (t *Target) checkTime() error {
	until := t.Restore.Until
	if until == t.Restore.Backup {
		return nil
	}
	if t.Owner.Topic != nil {
		return fault.New(fault.Invalid,
			"cannot restore topic %q as of revision %d: only keyspaces support point-in-time restore",
			t.Owner.Topic.Name, until).
			WithRemedy("restore the topic as of the backup's own revision, or use an earlier backup")
	}
	gcThreshold, gaps := t.missingHistory()
	switch gap, in := gaps.Around(until); {
	case until > t.Restore.Backup:
		return fault.New(fault.FutureRevision, "revision %d is later than the backup, which was taken at revision %d",
			until, t.Restore.Backup).
			WithRemedy("use a later backup, or an earlier time")
	// A keyspace with gaps was itself restored, so its history can predate its catalogue record.
	case until < t.Owner.Made && len(gaps) == 0:
		return fault.New(fault.NotFound, "keyspace %q did not exist at revision %d: it was created at revision %d",
			t.Owner.Keyspace.Name, until, t.Owner.Made).
			WithRemedy("use a later time")
	case until < gcThreshold:
		return fault.New(fault.Compacted,
			"cannot restore to revision %d: in this backup, the history of keyspace %q begins later, at revision %d",
			until, t.Owner.Keyspace.Name, gcThreshold).
			WithRemedy("use an earlier backup, or a later time")
	case in:
		return fault.New(fault.Compacted,
			"revision %d is not available: keyspace %q has no history between revisions %d and %d, because the "+
				"keyspace was itself restored from a backup",
			until, t.Owner.Keyspace.Name, gap.After, gap.Before).WithRemedy("use a time before or after that interval")
	}
	return nil
}

// interimName returns the name that a target has until it is opened. If the name would be too long,
// its end is replaced by a hash.
func (t *Target) interimName() string {
	name := t.Name
	if room := catalogue.MaxNameLength - len(catalogue.InterimSuffix); len(name) > room {
		hash := fmt.Sprintf("~%016x", xxhash.Sum64String(name))
		name = strings.ToValidUTF8(name[:room-len(hash)], "") + hash
	}
	return name + catalogue.InterimSuffix
}

// Check returns an error if the target cannot be restored. If resumes is set and an earlier run has
// already completed the target, Check sets t.Complete and t.ID.
func (b *Backups) Check(ctx context.Context, t *Target, resumes bool) error {
	if err := t.checkTime(); err != nil {
		return err
	}
	now, err := b.opts.Router.FreshTimestamp(ctx)
	// If the backup was taken only moments ago, wait until the oracle has passed all range clocks
	// in it.
	if early := t.Restore.Backup.Millis() + maxClockLeadMS - now.Millis(); err == nil && early >= 0 &&
		early <= maxClockLeadMS {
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
			WithRemedy("retry shortly; if the error persists, upgrade all nodes to this version")
	case now.Millis() <= from.Millis()+maxClockLeadMS:
		early := time.Duration(from.Millis()+maxClockLeadMS-now.Millis()) * time.Millisecond
		return fault.New(fault.FutureRevision,
			"the backup was taken at revision %d, which is %v ahead of this cluster's current revision %d",
			from, early.Round(time.Second), now).
			WithRemedy(
				"correct the nodes' clocks if they are behind; otherwise wait, or restore an earlier backup")
	}
	t.GuardsCanWait = b.opts.Store.Level() >= command.NameRefLevel
	if err := b.choosePlacement(ctx, t); err != nil {
		return err
	}
	return b.checkName(ctx, t, resumes)
}

// checkName returns an error if the target's name is taken by data that the restore must neither
// replace nor report as already restored.
func (b *Backups) checkName(ctx context.Context, t *Target, resumes bool) error {
	o, err := b.find(ctx, &t.Owner, t.Name)
	if o == nil {
		return err
	}
	otherName := fmt.Sprintf("restore it under another name: --%s %s=NAME", o.kind(), fault.ShellQuote(t.Owner.Name()))
	inPlace, problem := isDefault(t.Owner.Keyspace, t.Name), "already exists"
	if inPlace {
		problem = "is not empty"
	}
	c, err := b.inspect(ctx, o)
	switch {
	case err != nil:
		return err
	case inPlace && !c.hasKeys:
		if c.modified() && (c.lastWrite > t.Restore.Until || !t.SameCluster) {
			t.ErasesUntil = c.lastWrite
		}
		return nil
	case c.origin.Source != t.origin().Source:
		if resumes {
			problem += ", and was not restored from this " + o.kind() + " of this backup"
		}
		return fault.New(fault.AlreadyExists, "%s %q %s", o.kind(), t.Name, problem).WithRemedy("%s", otherName)
	case o.Topic == nil && c.modified():
		return fault.New(fault.AlreadyExists,
			"keyspace %q %s: it was restored from this backup, but has been modified since",
			t.Name, problem).WithRemedy(
			"%s; or skip this keyspace by naming only the other keyspaces and topics with --keyspace and --topic",
			otherName)
	case !resumes:
		return fault.New(fault.AlreadyExists, "%s %q %s", o.kind(), t.Name, problem).
			WithRemedy("%s; if the restore was interrupted, continue it with --resume", otherName)
	}
	if t.Complete = len(c.loading) == 0; t.Complete {
		keyspace, topic := o.ids()
		t.ID = uint64(keyspace) + uint64(topic)
	}
	return nil
}

// isDefault reports whether k is restored as the default keyspace. That keyspace always exists, so
// it is restored in place.
func isDefault(k *catalogue.Keyspace, name string) bool {
	return k != nil && k.ID == base.DefaultKeyspace && name == k.Name
}

// maxClockLeadMS is a generous bound on how far range clocks can be ahead of the oracle, in
// milliseconds (E2).
const maxClockLeadMS = 100

func (t *Target) span() base.Span {
	if t.Owner.Topic != nil {
		return keys.PartitionSpan(base.TopicID(t.ID), 0, base.Partition(t.Owner.Topic.Partitions))
	}
	return keys.KeyspaceSpan(base.KeyspaceID(t.ID))
}

// load proposes the Load command l to each range in span, restricted to that range's part of the
// span. If l opens the ranges, they open at the timestamp at.
func (b *Backups) load(ctx context.Context, t *Target, span base.Span, at base.Timestamp, l *command.Load) error {
	h := command.Header{Kind: command.KindLoad, Time: at}
	return b.opts.Router.ProposeEach(ctx, span, h, true, func(part base.Span) any {
		own := *l
		own.Restore, own.Span = t.Restore, part
		return &own
	})
}

// Load writes one chunk of backup records to a target. The records must belong to t.Owner. If
// resumes is set, Load first checks whether an interrupted restore has already written them.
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
		r, wanted, err := t.translate(all[i])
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
	load := func(probe bool) error {
		return b.opts.Router.ProposeEach(ctx, hull, command.Header{Kind: command.KindLoad}, true,
			func(part base.Span) any {
				var some []byte
				if !probe {
					some = make([]byte, 0, len(packed)+len(packed)/8)
				}
				for i := range records {
					switch r := &records[i]; {
					case !part.ContainsKey(r.Logical):
					case probe: // records load in order, so if the last key exists, so do the others
						some = command.AppendRecord(some[:0], r.Key, nil)
					default:
						some = command.AppendRecord(some, r.Key, r.Value)
					}
				}
				return &command.Load{Restore: t.Restore, Span: part, Resumes: probe, Records: command.Pack(some)}
			})
	}
	if resumes {
		if err := load(true); fault.KindOf(err) != fault.NotFound {
			return err
		}
	}
	return load(false)
}

// translate converts a backup record to a record of the target, by rewriting the IDs in it. wanted
// is false if the record must not be restored: it is newer than the requested time, or belongs to a
// deleted consumer group.
func (t *Target) translate(r command.Record) (_ command.Record, wanted bool, err error) {
	f, logical, suffix, err := keys.Decode(r.Key)
	if err != nil || !t.Owner.Span().ContainsKey(logical) {
		return r, false, fault.New(fault.Corrupt,
			"key %x in the backup does not belong to the keyspace or topic that is being restored", r.Key)
	}
	if t.Owner.Topic != nil {
		var p base.PartitionID
		if p, err = keys.DecodePartition(logical); err == nil {
			p.Topic = base.TopicID(t.ID)
			r.Logical = keys.Partition(p)
		}
		if err == nil {
			err = timeline.EditGuard(f, suffix, r.Value, func(g []byte, _ bool) { mvcc.MoveGuard(g, t.keyspaceFor) })
		}
		wanted = t.keepsGroup(timeline.GroupOf(f, suffix, r.Value))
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

// keepsGroup reports whether the records of a consumer group are restored. An ID of 0 means that
// the record belongs to no group. The records of deleted groups are dropped: this cluster may
// assign their IDs to new groups, and the cursor of a half-deleted group would block retention
// permanently.
func (t *Target) keepsGroup(id base.GroupID, tombstone bool) bool {
	listed := func(g catalogue.Group) bool { return g.ID == id }
	return id == 0 || !tombstone && (!t.HasGroups || slices.ContainsFunc(t.Owner.Groups, listed))
}

// keyspaceFor translates a keyspace ID in an event guard from the backup to the ID in this cluster.
// It returns 0 for a deleted keyspace.
func (t *Target) keyspaceFor(old base.KeyspaceID) base.KeyspaceID {
	id, mapped := t.Keyspaces[uint64(old)]
	if !mapped && (t.SameCluster || catalogue.IsNameRef(old)) {
		return old
	}
	return base.KeyspaceID(id)
}

// Open completes the restore: it opens the ranges of the targets and gives the targets their final
// names, which makes them available to clients.
func (b *Backups) Open(ctx context.Context, targets []Target) error {
	open := &wire.OpenRestored{}
	for i := range targets {
		t := &targets[i]
		if err := b.openRanges(ctx, t); err != nil {
			return fmt.Errorf("cannot make the restored ranges of %q available for requests: %w", t.Name, err)
		}
		open.Owners = append(open.Owners, t.restored())
	}
	_, err := b.opts.Router.CallPlacement(ctx, &wire.PlacementRequest{OpenRestored: open})
	return err
}

// openRanges opens the ranges of a target. It records the opening timestamp first, so that a later
// run can distinguish client writes from restored data, even if this run is interrupted between two
// ranges.
func (b *Backups) openRanges(ctx context.Context, t *Target) (err error) {
	if t.Restore.Name == 0 { // Make found that an earlier run had completed the target
		return nil
	}
	origin := t.origin()
	if origin.Opened, err = b.opts.Router.FreshTimestamp(ctx); err != nil {
		return err
	}
	if err := b.record(ctx, origin); err != nil {
		return err
	}
	gcThreshold, gaps := t.missingHistory()
	return b.load(ctx, t, t.span(), origin.Opened, &command.Load{Opens: true, GCThreshold: gcThreshold, Gaps: gaps})
}

// restored returns the request that makes placement give the target its final name. Consumer groups
// are restored paused, because they would otherwise receive the events again that they acked after
// the backup was taken.
func (t *Target) restored() wire.Restored {
	r := wire.Restored{Name: t.Name}
	if t.Owner.Topic == nil {
		r.Keyspace = base.KeyspaceID(t.ID)
	} else {
		r.Topic = base.TopicID(t.ID)
	}
	for _, g := range t.Owner.Groups {
		g.Policy.Paused = true
		// With a new version, the next request for the group sends its policy to all partitions.
		g.Policy.Version++
		g.Ready = false
		r.Groups = append(r.Groups, g)
	}
	return r
}
