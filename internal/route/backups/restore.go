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
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Owner is a keyspace or a topic in a backup; the other one is nil.
type Owner struct {
	Keyspace *catalogue.Keyspace
	Topic    *catalogue.Topic
	Groups   []catalogue.Group // of the topic
	Made     base.Timestamp    // when the record of a keyspace was made
	Former   []base.KeyspaceID // the deleted keyspaces whose guards read this one
}

// Span returns the span of an owner's records.
func (o *Owner) Span() base.Span {
	if o.Topic != nil {
		return o.Topic.Span()
	}
	return keys.KeyspaceSpan(o.Keyspace.ID)
}

// Access returns who may do what, as of a moment.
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

// Catalogue returns the keyspaces and topics as of a moment, without the one that holds the
// catalogue.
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

// Target is where an owner's records are restored to. Users see it once Open has given it its name.
type Target struct {
	Owner   Owner // as it is in the backup
	Name    string
	ID      uint64 // of the new keyspace or topic
	Restore command.Restore
	Parts   []Part // in the order of their keys; those that load records have none
	// Keyspaces are those that guards of a topic's events look at, by their ids in the backup, with
	// their present ones.
	Keyspaces map[uint64]uint64
	// HasGroups is set if Owner.Groups is complete. Earlier clients omit it when they load records.
	HasGroups bool
	// SameCluster is set if the backup was taken from this cluster, so its ids are valid here.
	SameCluster bool

	// Check sets Complete if an earlier run has completed the target.
	Complete bool
	// Check sets ErasesUntil to the last write in the history that the restore erases, if any.
	ErasesUntil base.Timestamp
	// Check sets GuardsCanWait if all nodes resolve the name references in guards.
	GuardsCanWait bool

	placement wire.Place // that it gets
}

// origin returns the record that says where the target's data comes from.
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

// Part is a range that the owner had in the backup, with what it lacked.
type Part struct {
	Start       []byte         // the first key, if the owner is a keyspace
	From        base.Partition // the first one, if the owner is a topic
	GCThreshold base.Timestamp
	Gaps        command.Gaps
}

// missingHistory returns what none of the ranges may show: versions below the horizon, and what was written
// in the gaps.
func (t *Target) missingHistory() (gcThreshold base.Timestamp, gaps command.Gaps) {
	for i := range t.Parts {
		gcThreshold = max(gcThreshold, t.Parts[i].GCThreshold)
		gaps = append(gaps, t.Parts[i].Gaps...)
	}
	slices.SortFunc(gaps, func(a, b command.Gap) int { return cmp.Compare(a.After, b.After) })
	return gcThreshold, slices.Compact(gaps)
}

// checkTime says why a target cannot come back as of the moment that was asked for; nil if it can.
func (t *Target) checkTime() error {
	until := t.Restore.Until
	if until == t.Restore.Backup {
		return nil
	}
	if t.Owner.Topic != nil {
		return fault.New(fault.Invalid, "topic %q can't come back as of revision %d: only keys have a history",
			t.Owner.Topic.Name, until).
			WithRemedy("restore it as of the backup, or use an earlier one")
	}
	gcThreshold, gaps := t.missingHistory()
	switch gap, in := gaps.Around(until); {
	case until > t.Restore.Backup:
		return fault.New(fault.FutureRevision, "revision %d is later than the backup, which is from revision %d",
			until, t.Restore.Backup).
			WithRemedy("use a later backup, or an earlier time")
	case until < t.Owner.Made && len(gaps) == 0: // one that was restored is older than its record
		return fault.New(fault.NotFound, "there was no keyspace %q at revision %d: it was made at %d",
			t.Owner.Keyspace.Name, until, t.Owner.Made).
			WithRemedy("use a later time")
	case until < gcThreshold:
		return fault.New(fault.Compacted,
			"revision %d is earlier than the history of keyspace %q in this backup, which begins at %d",
			until, t.Owner.Keyspace.Name, gcThreshold).
			WithRemedy("use an earlier backup, or a later time")
	case in:
		return fault.New(fault.Compacted, "revision %d is in a time that the keyspace %q has missed, from %d to %d, "+
			"because it had been restored itself",
			until, t.Owner.Keyspace.Name, gap.After, gap.Before).WithRemedy("use a time before or after that")
	}
	return nil
}

// interimName returns the name that a target has until it is opened. If that would be too long, a hash
// stands for the end of its own.
func (t *Target) interimName() string {
	name := t.Name
	if room := catalogue.MaxNameLength - len(catalogue.InterimSuffix); len(name) > room {
		hash := fmt.Sprintf("~%016x", xxhash.Sum64String(name))
		name = strings.ToValidUTF8(name[:room-len(hash)], "") + hash
	}
	return name + catalogue.InterimSuffix
}

// Check says why a target cannot be restored; nil if it can. If it resumes a restore that has
// ended, it gives the target its id.
func (b *Backups) Check(ctx context.Context, t *Target, resumes bool) error {
	if err := t.checkTime(); err != nil {
		return err
	}
	now, err := b.opts.Router.FreshTimestamp(ctx)
	// the backup was made a moment ago
	if early := t.Restore.Backup.Millis() + maxClockLeadMS - now.Millis(); err == nil && early >= 0 && early <= maxClockLeadMS {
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
	case now.Millis() <= from.Millis()+maxClockLeadMS:
		early := time.Duration(from.Millis()+maxClockLeadMS-now.Millis()) * time.Millisecond
		return fault.New(fault.FutureRevision,
			"the backup is from revision %d, which this cluster reaches in %v: it is at %d",
			from, early.Round(time.Second), now).
			WithRemedy(
				"if the clocks of the nodes are late, set them right; if not, restore an earlier backup, or wait")
	}
	t.GuardsCanWait = b.opts.Store.Level() >= command.NameRefLevel
	if err := b.choosePlacement(ctx, t); err != nil {
		return err
	}
	return b.checkName(ctx, t, resumes)
}

// checkName returns an error if the target's name belongs to data that the restore must not
// replace, and must not report as restored either.
func (b *Backups) checkName(ctx context.Context, t *Target, resumes bool) error {
	o, err := b.find(ctx, &t.Owner, t.Name)
	if o == nil {
		return err
	}
	otherName := fmt.Sprintf("restore it under another name: --%s %s=NAME", o.kind(), fault.Word(t.Owner.Name()))
	inPlace, problem := isDefault(t.Owner.Keyspace, t.Name), "exists already"
	if inPlace {
		problem = "has keys"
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
			"keyspace %q %s: it was restored from this backup, but has been written since",
			t.Name, problem).WithRemedy("%s; or leave it out, by naming the rest with --keyspace and --topic",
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

// isDefault says whether a keyspace is restored as the default one, which is always there.
func isDefault(k *catalogue.Keyspace, name string) bool {
	return k != nil && k.ID == base.DefaultKeyspace && name == k.Name
}

// maxClockLeadMS is by how many ms the clocks of ranges may be ahead of the oracle, with room to spare (E2).
const maxClockLeadMS = 100

func (t *Target) span() base.Span {
	if t.Owner.Topic != nil {
		return keys.PartitionSpan(base.TopicID(t.ID), 0, base.Partition(t.Owner.Topic.Partitions))
	}
	return keys.KeyspaceSpan(base.KeyspaceID(t.ID))
}

// load has each range of a span load its part. If the ranges open, they do so at the timestamp at.
func (b *Backups) load(ctx context.Context, t *Target, span base.Span, at base.Timestamp, l *command.Load) error {
	h := command.Header{Kind: command.KindLoad, Time: at}
	return b.opts.Router.ProposeEach(ctx, span, h, true, func(part base.Span) any {
		own := *l
		own.Restore, own.Span = t.Restore, part
		return &own
	})
}

// Load brings records of a backup to a target, which belongs to the same owner as they did. If it
// resumes, it first looks whether an interrupted restore has brought them.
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
					case probe: // the parts of a chunk load in order, so the last key proves the others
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

// translate returns a record of the owner in the backup as one of the target, and whether that is to have
// it.
func (t *Target) translate(r command.Record) (_ command.Record, wanted bool, err error) {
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

// keepsGroup reports whether the target gets the records of a group; 0 stands for no group. The
// records of deleted groups are dropped: this cluster may assign their ids to new groups, and the
// cursor of a half-deleted group would hold back retention permanently.
func (t *Target) keepsGroup(id base.GroupID, tombstone bool) bool {
	listed := func(g catalogue.Group) bool { return g.ID == id }
	return id == 0 || !tombstone && (!t.HasGroups || slices.ContainsFunc(t.Owner.Groups, listed))
}

// keyspaceFor translates the keyspace id in a guard of the backup. 0 means a deleted keyspace.
func (t *Target) keyspaceFor(old base.KeyspaceID) base.KeyspaceID {
	id, mapped := t.Keyspaces[uint64(old)]
	if !mapped && (t.SameCluster || catalogue.IsNameRef(old)) {
		return old
	}
	return base.KeyspaceID(id)
}

// Open lets users see what was restored.
func (b *Backups) Open(ctx context.Context, targets []Target) error {
	open := &wire.OpenRestored{}
	for i := range targets {
		t := &targets[i]
		if err := b.openRanges(ctx, t); err != nil {
			return fmt.Errorf("cannot open what was restored for %q: %w", t.Name, err)
		}
		open.Owners = append(open.Owners, t.restored())
	}
	_, err := b.opts.Router.CallPlacement(ctx, &wire.PlacementRequest{OpenRestored: open})
	return err
}

// openRanges opens the ranges of a target. It records the time first, so that a later run can tell
// the writes of clients from the restore, even if this run is interrupted between two ranges.
func (b *Backups) openRanges(ctx context.Context, t *Target) (err error) {
	if t.Restore.Name == 0 { // Make found it complete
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

// restored says what placement is to give its name. Groups come back paused: they would get events
// again that they acked after the backup.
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
