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

// An event guard contains the ID of the keyspace that it reads, and a restore assigns new IDs, so
// it must translate them. A restored guard reads the keyspace that is restored together with its
// topic, or else the cluster's keyspace of the same name. If there is neither, the guard gets a
// reference to the name, and waits until such a keyspace exists.

// guardedKeyspace is a keyspace of the backed-up cluster, and its counterpart in this cluster.
type guardedKeyspace struct {
	owner    *archive.Owner
	omitted  bool    // the backup lacks its keys
	restored *target // nil if this restore does not include the keyspace
	existing uint64  // ID of the cluster's keyspace of the same name; 0 if there is none
}

// id returns the keyspace ID to write into restored guards. The targets must already have been
// created.
func (k *guardedKeyspace) id() uint64 {
	switch {
	case k.restored != nil:
		return k.restored.Id
	case k.existing != 0:
		return k.existing
	}
	return uint64(catalogue.NameRef(k.owner.Keyspace))
}

// guardedKeyspaces returns the keyspaces that the backup contains or omits, indexed by every ID
// under which a guard may refer to them.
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
		if omitted { // guards must not wait for the interim name of an unfinished restore
			o.Keyspace = strings.TrimSuffix(o.Keyspace, catalogue.InterimSuffix)
		}
		k := &guardedKeyspace{owner: &o, omitted: omitted, existing: existing[o.Keyspace]}
		for i := range w.targets {
			// Of several copies, the one that keeps its name takes precedence.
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

// mapKeyspaces gives each topic target the mapping from old to new keyspace IDs for its guards.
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

// checkGuards warns about guards that have not been evaluated yet and that will read a different
// keyspace after the restore.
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

// checkGuarded checks one keyspace that a topic's unevaluated guards read. It warns, or returns an
// error if the guards could not work.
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

// checkFilled rejects a topic whose guards would read an empty keyspace instead of one that had
// keys, or may have had them. Such guards would be evaluated at once, because guards wait only for
// a keyspace that does not exist.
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
		return err // nil if the keyspace has a key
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

// sameCluster reports whether the backup was taken from the cluster that it is restored into.
func (w *restoreRun) sameCluster(ctx context.Context) (bool, error) {
	status, err := w.client.Cluster.Status(ctx)
	return status.GetClusterId() == w.backup.Cluster, err
}

// scanGuards adds to used the IDs of the keyspaces that unevaluated guards in one range of a topic
// read.
func (w *restoreRun) scanGuards(ctx context.Context, r *archive.Range, used map[uint64]bool) error {
	// The index of unevaluated guards is the last key family of a range. So for most ranges,
	// reading the last chunk is enough to show that there are none.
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
