package backups

import (
	"cmp"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// A target validates the requested point in time, accepts only its own records, and restores its
// consumer groups paused.
func TestTargetChecksTimeRecordsAndGroups(t *testing.T) {
	shop := Owner{Keyspace: &catalogue.Keyspace{ID: 7, Name: "shop"}, Made: 100}
	mails := Owner{Topic: &catalogue.Topic{ID: 7, Name: "mails", Partitions: 2}, Groups: []catalogue.Group{{Name: "g"}}}
	parts := []Part{{GCThreshold: 150}, {GCThreshold: 200}}
	gap := []Part{{Gaps: command.Gaps{{After: 300, Before: 400}}}, {Gaps: command.Gaps{{After: 300, Before: 400}}}}
	for _, test := range []struct {
		owner Owner
		parts []Part
		until base.Timestamp
		want  fault.Kind
	}{
		{shop, nil, 1000, 0},
		{shop, nil, 500, 0},
		{shop, nil, 1001, fault.FutureRevision},
		{shop, nil, 99, fault.NotFound},
		{shop, parts, 199, fault.Compacted},
		{shop, parts, 200, 0},
		{shop, gap, 99, 0},
		{shop, gap, 300, 0},
		{shop, gap, 301, fault.Compacted},
		{shop, gap, 400, 0},
		{mails, nil, 1000, 0},
		{mails, nil, 500, fault.Invalid},
	} {
		target := Target{
			Owner: test.owner, Parts: test.parts, Restore: command.Restore{Backup: 1000, Until: test.until},
		}
		if err := target.checkTime(); fault.KindOf(err) != test.want {
			t.Errorf("as of %d, with %+v: %v", test.until, test.parts, err)
		}
	}

	target := Target{Owner: shop, ID: 9, Restore: command.Restore{Backup: 1000, Until: 500}}
	for _, test := range []struct {
		in     base.KeyspaceID
		at     base.Timestamp
		wanted bool
		kind   fault.Kind
	}{{7, 500, true, 0}, {7, 501, false, 0}, {8, 500, false, fault.Corrupt}} {
		r, wanted, err := target.translate(command.Record{
			Key: keys.AppendVersion(nil, keys.User(test.in, []byte("k")), test.at),
		})
		if wanted != test.wanted || fault.KindOf(err) != test.kind {
			t.Errorf("a version of %d in keyspace %d: %v, %v", test.at, test.in, wanted, err)
		}
		if want := keys.AppendVersion(nil, keys.User(9, []byte("k")), test.at); err == nil &&
			string(r.Key) != string(want) {
			t.Errorf("its key is %x, want %x", r.Key, want)
		}
	}

	target = Target{Owner: mails, Name: "mails", ID: 9}
	if r := target.restored(); r.Topic != 9 || len(r.Groups) != 1 || !r.Groups[0].Policy.Paused ||
		r.Groups[0].Ready || r.Groups[0].Push != (catalogue.Push{}) {
		t.Errorf("%+v", r)
	}
}

func TestTargetKeepsWebhookIDsOfAnEarlierRelease(t *testing.T) {
	old := catalogue.Group{ID: 2, Topic: 7, Push: catalogue.Push{URL: "u"}}
	restore := func(g catalogue.Group, backup base.Timestamp) catalogue.Group {
		target := Target{
			Owner: Owner{Topic: &catalogue.Topic{ID: g.Topic}, Groups: []catalogue.Group{g}},
			ID:    uint64(g.Topic) + 1, Restore: command.Restore{Backup: backup},
		}
		r := target.restored()
		r.Groups[0].Topic = r.Topic // as placement does
		return r.Groups[0]
	}
	first := restore(old, 100)
	second := restore(first, 200)
	got := []string{second.WebhookPrefix(0), second.WebhookPrefix(100), second.WebhookPrefix(101)}
	if want := []string{"7_2", "7_2", first.WebhookPrefix(200)}; !slices.Equal(got, want) {
		t.Errorf("the prefixes are %q, want %q", got, want)
	}
	if later := second.WebhookPrefix(201); got[2] == got[1] || slices.Contains(got, later) {
		t.Errorf("events from after the restores reuse a prefix: %q, %q", got, later)
	}
}

// Keyspace IDs in event guards are translated to those of the restored keyspaces. An ID without a
// translation refers to a deleted keyspace, unless it is still valid in this cluster.
func TestTargetTranslatesKeyspacesOfGuards(t *testing.T) {
	byName := catalogue.NameRef("orders")
	for _, test := range []struct {
		old, want   base.KeyspaceID
		sameCluster bool
	}{{4, 1 << 40, false}, {4, 1 << 40, true}, {5, 0, false}, {5, 5, true}, {byName, byName, false}} {
		target := Target{
			Owner: Owner{Topic: &catalogue.Topic{ID: 7, Name: "mails", Partitions: 2}}, ID: 9,
			Keyspaces: map[uint64]uint64{4: 1 << 40}, SameCluster: test.sameCluster,
		}
		g := mvcc.Guard{
			Keyspace: test.old, Compares: []mvcc.Compare{{Span: base.PointSpan(keys.User(test.old, []byte("paid")))}},
		}
		var event command.Record
		in := timeline.NewImport(base.PartitionID{Topic: 7}, 1, 0, func(key, value []byte) error {
			event = command.Record{Key: key, Value: value}
			return nil
		})
		at := base.Position{DueMS: 5}
		if err := in.Event(&timeline.Event{
			Position: at, Handle: at, Flags: timeline.FlagGuarded, OnlyIf: g.Append(nil),
		}); err != nil {
			t.Fatal(err)
		}
		size := len(event.Value)
		r, _, err := target.translate(event)
		if err != nil || len(r.Value) != size {
			t.Fatalf("%d bytes became %d, %v", size, len(r.Value), err)
		}
		var guard []byte
		if err := timeline.EditGuard(keys.FamilyTimeline, nil, r.Value, func(g []byte, _ bool) {
			guard = g
		}); err != nil {
			t.Fatal(err)
		}
		now, err := mvcc.DecodeGuard(guard)
		if err != nil || now.Keyspace != test.want || string(keys.UserKey(now.Compares[0].Span.Start)) != "paid" {
			t.Errorf("%+v: the guard is %+v, %v", test, now, err)
		}
	}
}

// Group 1 is live and group 2 is deleted. Group 3 was being deleted: it has a cursor, but the
// backup does not list it.
func TestTargetDropsRecordsOfDeletedGroups(t *testing.T) {
	store := memengine.New(memengine.Options{})
	view := store.NewBatch(true)
	partitions := []base.PartitionID{{Topic: 7}}
	for id := range base.GroupID(3) {
		create := &timeline.CreateGroup{
			Group: id + 1, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: partitions,
		}
		if err := timeline.ApplyCreateGroup(timeline.NewEnv(view, 1, nil, timeline.Level, false), create); err != nil {
			t.Fatal(err)
		}
	}
	err := timeline.ApplyChangeGroup(timeline.NewEnv(view, 1, nil, timeline.Level, false),
		&timeline.ChangeGroup{Group: 2, Delete: true, Partitions: partitions})
	if err = cmp.Or(err, view.Commit(false)); err != nil {
		t.Fatal(err)
	}
	owner := Owner{Topic: &catalogue.Topic{ID: 7, Partitions: 1}, Groups: []catalogue.Group{{ID: 1}}}
	lower, upper := keys.FamilySpan(keys.FamilyGroup, owner.Span())
	for hasGroups, want := range map[bool][]bool{true: {true, false, false}, false: {true, false, true}} {
		target := Target{Owner: owner, ID: 9, HasGroups: hasGroups}
		var kept []bool
		err := store.Scan(lower, upper, func(key, value []byte) error {
			_, wanted, err := target.translate(command.Record{Key: key, Value: value})
			kept = append(kept, wanted)
			return err
		})
		if err != nil || !slices.Equal(kept, want) {
			t.Errorf("HasGroups %v: kept %v, %v; want %v", hasGroups, kept, err, want)
		}
	}
}
