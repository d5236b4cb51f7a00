package backup

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// An event can have a guard, which is a delivery condition on keys. A guard refers to a keyspace by
// ID. A restore assigns new keyspace IDs, so it must point each guard to a new keyspace. It chooses
// in this order of preference:
//   - The restored copy of the keyspace, if it is restored together with the guard's topic.
//   - An existing keyspace of the same name.
//   - A keyspace of that name that is created later. The guard then stores the name, and waits
//     until the keyspace exists.

// guardedKeyspace links a keyspace in the backup's source cluster to the corresponding keyspace in
// the target cluster.
type guardedKeyspace struct {
	owner    *archive.Owner
	omitted  bool    // the keyspace was excluded from the backup
	restored *target // nil if this restore does not include the keyspace
	existing uint64  // ID of the keyspace with the same name in the target cluster; 0 if there is none
}

// id returns the keyspace ID to store in the delivery conditions (guards) of restored events. Call
// it only after the restore has created its keyspaces.
func (k *guardedKeyspace) id() uint64 {
	switch {
	case k.restored != nil:
		return k.restored.Id
	case k.existing != 0:
		return k.existing
	}
	return uint64(catalogue.NameRef(k.owner.Keyspace))
}

// guardedKeyspaces returns all keyspaces of the backup's source cluster, including those excluded
// from the backup. The map's keys are the IDs that event guards (delivery conditions) use. One
// keyspace can appear under several IDs.
func (w *restoreRun) guardedKeyspaces(ctx context.Context) (map[uint64]*guardedKeyspace, error) {
	list, err := w.client.Keyspaces.List(ctx)
	if err != nil {
		return nil, err
	}
	existing := make(map[string]uint64)
	for _, k := range list {
		existing[k.GetName()] = k.GetKeyspaceId()
	}
	byID := make(map[uint64]*guardedKeyspace)
	for n, o := range slices.Concat(w.backup.Owners, w.backup.Omitted) {
		if o.Keyspace == "" || o.ID == 0 {
			continue
		}
		omitted := n >= len(w.backup.Owners)
		// This keyspace may have had a temporary name, because it was being restored when the
		// backup was taken. Strip the temporary suffix, so that event guards (delivery conditions)
		// wait for a keyspace with the final name.
		if omitted {
			o.Keyspace = strings.TrimSuffix(o.Keyspace, catalogue.InterimSuffix)
		}
		k := &guardedKeyspace{owner: &o, omitted: omitted, existing: existing[o.Keyspace]}
		for i := range w.targets {
			// If the keyspace is restored under several names, prefer the copy with the original
			// name.
			if t := &w.targets[i]; t.owner.Keyspace == o.Keyspace && (k.restored == nil || t.Name == o.Keyspace) {
				k.restored = t
			}
		}
		for _, id := range append([]uint64{o.ID, uint64(catalogue.NameRef(o.Keyspace))}, o.FormerIDs...) {
			byID[id] = k
		}
	}
	return byID, nil
}

// mapKeyspaces gives each restored topic a map from old keyspace IDs to new ones. An event can have
// a guard, which is a delivery condition on keys. Guards refer to keyspaces by ID, so the restore
// must translate those IDs.
func (w *restoreRun) mapKeyspaces() {
	ids := make(map[uint64]uint64, len(w.keyspaces))
	for old, k := range w.keyspaces {
		ids[old] = k.id()
	}
	for i := range w.targets {
		if t := &w.targets[i]; t.owner.Topic != "" {
			t.Keyspaces = ids
		}
	}
}

// checkGuards examines the event guards that are not evaluated yet. A guard is an event's delivery
// condition on keys. checkGuards prints a warning if a guard will read a different keyspace after
// the restore.
func (w *restoreRun) checkGuards(ctx context.Context) (err error) {
	if w.keyspaces, err = w.guardedKeyspaces(ctx); err != nil {
		return err
	}
	for i := range w.targets {
		t := &w.targets[i]
		if t.owner.Topic == "" || t.Complete {
			continue
		}
		used := make(map[uint64]bool)
		for _, r := range t.parts {
			if err := w.scanGuards(ctx, r, used); err != nil {
				return err
			}
		}
		for _, id := range slices.Sorted(maps.Keys(used)) {
			if err := w.checkGuarded(ctx, t, id); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkGuarded checks one keyspace that a topic's event guards will read. A guard is an event's
// delivery condition on keys. checkGuarded prints a warning if the guards might behave differently
// after the restore. It returns an error if they could not work at all.
func (w *restoreRun) checkGuarded(ctx context.Context, topic *target, id uint64) error {
	switch k := w.keyspaces[id]; {
	case k == nil && catalogue.IsNameRef(base.KeyspaceID(id)):
		w.warn("topic %q has event guards (delivery conditions) on a keyspace that was still waiting to be restored "+
			"when the backup was taken; the guarded events are not delivered until that keyspace exists",
			topic.Name)
	case k == nil:
		same, err := w.sameCluster(ctx)
		if err == nil && !same {
			w.warn("topic %q has event guards (delivery conditions) on a keyspace that is not in the backup, because "+
				"it was deleted or excluded; the guards will treat that keyspace as empty", topic.Name)
		}
		return err
	case w.backup.Salvage != nil && slices.Contains(w.backup.Salvage.PartialKeyspaces, k.owner.ID):
		problem := fmt.Sprintf("topic %q has event guards (delivery conditions) on keyspace %q, of which the salvaged "+
			"backup lacks a part; the guards may therefore deliver or skip the wrong events",
			topic.Name, k.owner.Keyspace)
		if !w.confirmed {
			return fault.New(fault.Invalid, "%s", problem).
				WithRemedy("restore the keyspace with --keyspace and write its missing keys; then restore the topic " +
					"with --topic and --yes")
		}
		w.warn("%s", problem)
	case k.restored != nil && k.restored.Name != k.owner.Keyspace:
		w.warn(
			"event guards (delivery conditions) in topic %q will read the restored keyspace %q instead of keyspace %q",
			topic.Name, k.restored.Name, k.owner.Keyspace)
	case k.restored != nil:
	case k.existing == 0:
		w.warn("topic %q has event guards (delivery conditions) on keyspace %q, which does not exist; the guarded "+
			"events are not delivered until you create the keyspace or restore it with --keyspace %[3]s", topic.Name,
			k.owner.Keyspace, fault.ShellQuote(k.owner.Keyspace))
	default:
		return w.checkFilled(ctx, topic, k)
	}
	return nil
}

// checkFilled rejects the restore of a topic whose event guards would read a keyspace that has lost
// its data. A guard is an event's delivery condition on keys. The data counts as lost if the
// keyspace is empty now, but may have had keys when the backup was taken. With --yes, checkFilled
// only prints a warning.
//
// A guard waits for a keyspace that does not exist, but it does not wait for an empty one. It would
// be evaluated immediately, against the wrong data.
func (w *restoreRun) checkFilled(ctx context.Context, topic *target, k *guardedKeyspace) error {
	name := k.owner.Keyspace
	if !k.omitted && !slices.ContainsFunc(w.backup.RangesOf(k.owner), func(r *archive.Range) bool {
		return len(r.Chunks) > 0
	}) {
		return nil
	}
	if same, err := w.sameCluster(ctx); same && k.existing == k.owner.ID || err != nil {
		return err
	}
	if !w.awaited { // a cluster that waits for a restore has no keys, and rejects the scan
		found := w.client.WithKeyspace(name).Scan(ctx, client.Prefix(nil), client.ScanOptions{KeysOnly: true})
		for _, err := range found {
			return err // err is nil if the scan found a key, which shows that the keyspace is not empty
		}
	}
	problem := fmt.Sprintf("topic %q has event guards (delivery conditions) on keyspace %q, which is empty in this "+
		"cluster; the guards may therefore deliver or skip the wrong events", topic.Name, name)
	remedy := "delete the empty keyspace; then, to restore it together with the topic, add --keyspace " +
		fault.ShellQuote(name)
	switch {
	case w.confirmed:
		w.warn("%s", problem)
		return nil
	case k.omitted:
		remedy = "the backup omits that keyspace, so write its keys first"
	case k.existing == uint64(base.DefaultKeyspace):
		remedy = "to restore the keyspace together with the topic, add --keyspace " + name
	}
	return fault.New(fault.Invalid, "%s", problem).WithRemedy("%s; to restore the topic anyway, add --yes", remedy)
}

// sameCluster reports whether the backup is being restored into the cluster that it was taken from.
func (w *restoreRun) sameCluster(ctx context.Context) (bool, error) {
	status, err := w.client.Cluster.Status(ctx)
	return status.GetClusterId() == w.backup.Cluster, err
}

// scanGuards finds the keyspaces that the unevaluated guards in one range of a topic will read. It
// adds their IDs to the set `used`. A guard is an event's delivery condition on keys.
func (w *restoreRun) scanGuards(ctx context.Context, r *archive.Range, used map[uint64]bool) error {
	// Each range has an index of the event guards (delivery conditions) that are not evaluated yet.
	// That index sorts after the range's other records, so read the chunks backwards. The index is
	// usually empty, and then only the last chunk has to be read.
	indexed := false
	for i := range slices.Backward(r.Chunks) {
		chunk, err := w.from.Get(ctx, &r.Chunks[i])
		if err != nil {
			return err
		}
		records, err := command.Records(chunk)
		if err != nil {
			return err
		}
		for _, record := range records {
			// cannot fail, because the key was validated when the chunk was parsed
			family, _, suffix, _ := keys.Decode(record.Key)
			indexed = indexed || family == keys.FamilyGuard
			if err := timeline.EditGuard(family, suffix, record.Value, func(guard []byte, decided bool) {
				if g, err := mvcc.DecodeGuard(guard); err == nil && !decided {
					used[uint64(g.Keyspace)] = true
				}
			}); err != nil {
				return err
			}
		}
		if !indexed {
			break
		}
	}
	return nil
}
