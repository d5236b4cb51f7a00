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

// An event guard (a delivery condition on keys) refers to a keyspace by ID. A restore assigns new
// keyspace IDs, so it must translate the IDs in guards. A restored guard reads the first of these
// that applies:
//   1. The keyspace that is restored together with the guard's topic.
//   2. The cluster's existing keyspace of the same name.
//   3. A future keyspace of that name. The guard then refers to the name, and waits until that
//      keyspace exists.

// guardedKeyspace links a keyspace of the backed-up cluster to its counterpart in the cluster that
// is being restored.
type guardedKeyspace struct {
	owner    *archive.Owner
	omitted  bool    // the keyspace was excluded from the backup
	restored *target // nil if this restore does not include the keyspace
	existing uint64  // ID of the keyspace with the same name in the target cluster; 0 if there is none
}

// id returns the ID by which restored event guards (delivery conditions on keys) must refer to this
// keyspace. Call it only after the restore has created its keyspaces.
func (k *guardedKeyspace) id() uint64 {
	switch {
	case k.restored != nil:
		return k.restored.Id
	case k.existing != 0:
		return k.existing
	}
	return uint64(catalogue.NameRef(k.owner.Keyspace))
}

// guardedKeyspaces returns all keyspaces of the backed-up cluster, including those excluded from
// the backup. An event guard (a delivery condition on keys) can refer to one keyspace by several
// IDs, and the map has an entry for each of them.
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
		// When the backup was taken, another restore may have been filling this keyspace under a
		// temporary name. Strip the temporary suffix, so that event guards wait for a keyspace with
		// the final name.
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

// mapKeyspaces gives each restored topic the mapping from old to new keyspace IDs. The restore
// needs this mapping to rewrite the topic's event guards (delivery conditions on keys), which refer
// to keyspaces by ID.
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

// checkGuards prints a warning if event guards (delivery conditions on keys) that are not evaluated
// yet will read a different keyspace after the restore.
func (w *restoreRun) checkGuards(ctx context.Context) (err error) {
	if w.keyspaces, err = w.guardedKeyspaces(ctx); err != nil {
		return err
	}
	for i := range w.targets {
		t := &w.targets[i]
		if t.Name == t.owner.Keyspace && t.Name != "default" && !t.Complete && !t.GuardsCanWait {
			if same, _ := w.sameCluster(ctx); same {
				w.warn(
					"some nodes run an earlier release; until all nodes are upgraded, event guards (delivery "+
						"conditions) in existing topics will treat keyspace %q as empty", t.Name)
			}
		}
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

// checkGuarded checks a keyspace that a topic's event guards (delivery conditions on keys) will
// read when they are evaluated. It prints a warning if the guards may behave differently after the
// restore, and returns an error if they could not work.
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
	case k.restored != nil && k.restored.Name != k.owner.Keyspace:
		w.warn(
			"event guards (delivery conditions) in topic %q will read the restored keyspace %q instead of keyspace %q",
			topic.Name, k.restored.Name, k.owner.Keyspace)
	case k.restored != nil:
	case k.existing == 0 && !topic.GuardsCanWait:
		return fault.New(fault.Invalid, "topic %q has event guards (delivery conditions) on keyspace %q, which does "+
			"not exist; some nodes run an earlier release that cannot wait for a missing keyspace", topic.Name,
			k.owner.Keyspace).
			WithRemedy("restore or create the keyspace first, or upgrade all nodes")
	case k.existing == 0:
		w.warn("topic %q has event guards (delivery conditions) on keyspace %q, which does not exist; the guarded "+
			"events are not delivered until you create the keyspace or restore it with --keyspace %[3]s", topic.Name,
			k.owner.Keyspace, fault.ShellQuote(k.owner.Keyspace))
	default:
		return w.checkFilled(ctx, topic, k)
	}
	return nil
}

// checkFilled rejects the restore of a topic if its event guards (delivery conditions on keys)
// would read a keyspace whose data is missing. This means that the keyspace is empty in this
// cluster, but had keys or may have had keys at the time of the backup. A guard waits if its
// keyspace does not exist, but not if the keyspace is empty. The guards would therefore be
// evaluated immediately, against the wrong data.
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
	for _, err := range w.client.WithKeyspace(name).Scan(ctx, client.Prefix(nil), client.ScanOptions{KeysOnly: true}) {
		return err // the first result decides: err is nil if the keyspace is not empty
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

// scanGuards finds the event guards (delivery conditions on keys) in one range of a topic that are
// not evaluated yet. It adds the ID of each keyspace that they read to the map `used`.
func (w *restoreRun) scanGuards(ctx context.Context, r *archive.Range, used map[uint64]bool) error {
	// Each range has an index of its unevaluated guards, which sorts after all its other records.
	// Read the chunks backwards. Most ranges have an empty index, and the last chunk is enough to
	// show that.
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
			family, _, suffix, _ := keys.Decode(record.Key) // Records has validated the key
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
