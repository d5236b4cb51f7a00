package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

// restoreFlags are the flags of `almanac restore`.
type restoreFlags struct {
	backup            backupChoice
	keyspaces, topics []string
	at                string
	users             bool
	resume, dry       bool
	noThrottle        bool
	abort, yes        bool
}

// NewRestoreCommand returns the `almanac restore` command.
func NewRestoreCommand(a *cli.App) *cobra.Command {
	var r restoreFlags
	cmd := &cobra.Command{
		Use:   "restore FROM",
		Short: "Restore a whole backup, or selected keyspaces and topics from it",
		Long: `Restore a whole backup, or selected keyspaces and topics from it. FROM is the location of the
backup: a directory on this machine or an s3:// URL. Clients cannot read or write the restored
data until the restore is complete.

A restore does not overwrite an existing keyspace or topic. If the name is already in use,
restore under a new name, as in --keyspace orders=orders-before.

The keyspace "default" is an exception, because it always exists. You can restore into it if it
is empty. Doing so erases the old versions of any keys that were deleted from it. If the backup
lacks some of those versions, the command first prints a warning. On a terminal, it also asks
for confirmation.

Keys are restored together with their past versions. To restore keyspaces as they were at some
time before the backup, pass --at. Topics are always restored as they were at the time of the
backup.

Consumer groups are paused after the restore. Otherwise they would immediately receive events
that they may already have processed since the backup was taken.

To replace a lost cluster, start the new nodes with --for-restore. They reject applications until
a restore has ended, or until you run "almanac restore --abort". Such a cluster also accepts a
backup from the future, if you confirm that its time will stay ahead of its clocks.

If a restore is interrupted, you have three options:
  - To continue it, run the same command with --resume.
  - To start over, run the same command without --resume.
  - To abandon it, run "almanac restore --abort". This deletes the partly restored keyspaces
    and topics, which are listed as "NAME (being restored)". It also makes the keyspace
    "default" usable again.`,
		Example: `almanac restore /mnt/backups
almanac restore /mnt/backups --before '2027-01-02 14:00'
almanac restore /mnt/backups --topic reminders
almanac restore /mnt/backups --keyspace orders=orders-before
almanac restore /mnt/backups --keyspace orders=orders-before --at 'yesterday 17:00'
almanac restore --abort`,
		Args: r.checkArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if !r.abort {
				from, err := openLocation(cmd, a, args[0])
				if err != nil {
					return err
				}
				return r.run(cmd.Context(), a, from)
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				return abortRestores(cmd.Context(), a, c, r.yes)
			})
		},
	}
	r.backup.addFlags(cmd)
	cmd.Flags().StringArrayVar(&r.keyspaces, "keyspace", nil,
		"restore only this keyspace. Write OLD=NEW to restore it under a new name. May be repeated")
	cmd.Flags().StringArrayVar(&r.topics, "topic", nil,
		"restore only this topic. Write OLD=NEW to restore it under a new name. May be repeated")
	cmd.Flags().StringVar(&r.at, "at", "",
		"restore keyspaces as they were at this time or revision (write timestamp). It must be earlier than the backup")
	cmd.Flags().BoolVar(&r.users, "users", false,
		"also restore users, roles and passwords. Tokens are not restored, and the user \"root\" is not changed")
	cmd.Flags().BoolVar(&r.resume, "resume", false, "continue an interrupted restore instead of starting over")
	cmd.Flags().BoolVar(&r.noThrottle, "no-throttle", false,
		"restore at full speed, even if that slows down other clients of the cluster")
	cmd.Flags().BoolVar(&r.dry, "dry-run", false, "check that the restore would work, without changing anything")
	cmd.Flags().BoolVar(&r.abort, "abort", false,
		"discard the data of all unfinished restores, and end the wait of --for-restore. Omit FROM with this flag")
	cli.YesFlag(cmd, &r.yes)
	return withKeyFlag(cmd)
}

// checkArgs validates the arguments. It rejects --abort if the argument FROM or any other restore
// flag is also given. A flag such as --keyspace or --dry-run would suggest a limited effect, but
// --abort always discards all unfinished restores.
func (r *restoreFlags) checkArgs(cmd *cobra.Command, args []string) error {
	if !r.abort {
		return cli.CheckArgs(cmd, args)
	}
	conflicting := []string{
		"backup", "before", "keyspace", "topic", "at", "users", "resume", "no-throttle", "dry-run", keyFileFlag,
	}
	if len(args) > 0 || slices.ContainsFunc(conflicting, cmd.Flags().Changed) {
		return cli.Usage(
			errors.New(
				"--abort discards all unfinished restores, so it cannot be combined with FROM or other restore flags"),
			"run: almanac restore --abort")
	}
	return nil
}

// run performs the restore.
func (r *restoreFlags) run(ctx context.Context, a *cli.App, from *archive.Archive) error {
	m, err := r.backup.read(ctx, a, from)
	if err != nil {
		return err
	}
	targets, err := r.targets(m)
	if err == nil && r.at != "" {
		err = setRestoreRevision(targets, r.at, m.Revision)
	}
	if err != nil {
		return err
	}
	if m.Salvage != nil {
		fmt.Fprintf(a.Err, "backup %s was salvaged from data directories\n", m.Name)
		warnSalvaged(a, m.Salvage)
	}
	return a.With(ctx, func(c *client.Client) error {
		w := &restoreRun{
			app: a, client: c, from: from, backup: m, targets: targets,
			users: r.users, resume: r.resume, noThrottle: r.noThrottle, confirmed: r.yes, meter: cli.NewMeter(a),
			whole: len(r.keyspaces)+len(r.topics) == 0,
		}
		if err := w.inspectCluster(ctx); err != nil {
			return err
		}
		if err := w.checkProtection(ctx); err != nil {
			return err
		}
		if err := w.check(ctx, r.dry); err != nil {
			return from.ExplainPruned(ctx, r.backup.chosen, err)
		}
		if w.whole {
			w.warnOmitted()
		}
		if err := w.confirmIncomplete(r.yes || r.dry); err != nil {
			return err
		}
		if err := w.confirmAdvance(r.yes || r.dry); err != nil {
			return err
		}
		if err := w.confirmErasure(r.yes || r.dry); err != nil {
			return err
		}
		if !r.dry {
			err := w.run(ctx)
			w.meter.Clear()
			if err != nil {
				err = from.ExplainPruned(ctx, r.backup.chosen, err)
				return cli.Partial(err, w.failureRemedy(err))
			}
			if w.awaited {
				a.Note(waitEnded)
			}
		}
		if err := a.List(results(m, targets)); err != nil {
			return err
		}
		if w.printNotes(); r.dry {
			return nil
		}
		return w.showPausedGroups(ctx)
	})
}

// failureRemedy tells the user how to proceed after the restore has failed partway.
func (w *restoreRun) failureRemedy(err error) string {
	if archive.IsPruned(err) { // The restore cannot be resumed.
		return "after that restore, discard any leftovers of this one with `almanac restore --abort`"
	}
	resume := "to continue the restore, run the command again with --resume, and select the same backup with " +
		"--backup " + w.backup.Name
	if !w.awaited {
		return resume + "; to abandon it, run `almanac restore --abort`"
	}
	return resume + "; or restore another backup, and only then discard the leftovers with " +
		"`almanac restore --abort`, because that command opens the cluster to applications"
}

// target is a keyspace or topic to restore. It also refers to the backup's ranges for that keyspace
// or topic.
type target struct {
	*almanacv1.BackupTarget
	owner *archive.Owner
	parts []*archive.Range
}

func (t *target) kind() string {
	if t.owner.Topic != "" {
		return "topic"
	}
	return "keyspace"
}

// setRestoreRevision sets the point in time to which the given keyspaces are restored. The argument
// `when` is a time or a revision, and `latest` is the revision of the backup.
func setRestoreRevision(targets []target, when string, latest uint64) error {
	at, err := cli.ParseRevision(when)
	if err != nil {
		return err
	}
	// A number that was printed from a float must include the write that it came from. A number
	// above its revision already does, so it stays exact, unless it would pass the backup's end.
	if aligned, _ := base.Timestamp(at).PrintedFrom(); uint64(aligned) == latest {
		at = latest
	} else if at != latest {
		at = max(at, uint64(aligned))
	}
	found := false
	for _, t := range targets {
		if t.owner.Topic == "" {
			t.Revision, found = at, true
		}
	}
	if !found {
		return cli.Usage(errors.New("--at applies only to keyspaces, but this restore includes no keyspace"),
			"omit --at; topics are always restored as of the backup")
	}
	return nil
}

// targets returns the keyspaces and topics that the flags select from the backup m. Each has the
// name under which it will be restored.
func (r *restoreFlags) targets(m *archive.Manifest) (list []target, err error) {
	add := func(o *archive.Owner, name string) {
		t := &almanacv1.BackupTarget{Name: name, Revision: m.Revision, HasGroups: true, Owner: &almanacv1.BackupOwner{
			Keyspace: o.Keyspace, Topic: o.Topic, Id: o.ID, Record: o.Record, Groups: o.Groups, Made: o.Made,
		}}
		parts := m.RangesOf(o)
		for _, part := range parts {
			r := &almanacv1.BackupRange{
				Horizon: part.Horizon, Start: part.Start, Partition: part.Partition, Automatic: part.Automatic,
			}
			for _, g := range part.Gaps {
				r.Gaps = append(r.Gaps, &almanacv1.BackupGap{After: g.After, Before: g.Before})
			}
			t.Ranges = append(t.Ranges, r)
		}
		list = append(list, target{t, o, parts})
	}
	if len(r.keyspaces)+len(r.topics) == 0 {
		for i := range m.Owners {
			add(&m.Owners[i], m.Owners[i].Keyspace+m.Owners[i].Topic)
		}
		return list, nil
	}
	pick := func(specs []string, what string, name func(*archive.Owner) string) error {
		for _, spec := range specs {
			old, renamed := rename(spec, func(some string) bool {
				return slices.ContainsFunc(m.Owners, func(o archive.Owner) bool { return name(&o) == some })
			})
			if slices.ContainsFunc(list, func(t target) bool { return t.kind() == what && t.Name == renamed }) {
				return cli.Usagef("cannot restore two %ss under the same name %q", what, renamed)
			}
			has, found := []string{}, false
			for i := range m.Owners {
				switch o := &m.Owners[i]; name(o) {
				case "": // skip topics when looking for a keyspace, and vice versa
				case old:
					found = true
					add(o, renamed)
				default:
					has = append(has, cli.Printable([]byte(name(o))))
				}
			}
			if !found {
				return cli.Usage(fmt.Errorf("backup %s has no %s %q", m.Name, what, old),
					"the backup contains: "+cmp.Or(strings.Join(has, ", "), "none")+
						"; --before TIME selects an earlier backup")
			}
		}
		return nil
	}
	if err := pick(r.keyspaces, "keyspace", func(o *archive.Owner) string { return o.Keyspace }); err != nil {
		return nil, err
	}
	return list, pick(r.topics, "topic", func(o *archive.Owner) string { return o.Topic })
}

// rename parses an argument of the form OLD or OLD=NEW. A name may itself contain "=", so OLD is
// the longest prefix that the callback `known` accepts.
func rename(spec string, known func(string) bool) (old, renamed string) {
	if known(spec) || !strings.Contains(spec, "=") {
		return spec, spec
	}
	at := strings.LastIndexByte(spec, '=')
	for !known(spec[:at]) && strings.Contains(spec[:at], "=") {
		at = strings.LastIndexByte(spec[:at], '=')
	}
	return spec[:at], spec[at+1:]
}

// results returns one line of output for each keyspace or topic that was restored. In a dry run,
// the lines describe what would be restored.
func results(m *archive.Manifest, targets []target) []*cli.Record {
	list := make([]*cli.Record, len(targets))
	for i := range targets {
		t, bytes := &targets[i], uint64(0)
		for _, r := range t.parts {
			for _, c := range r.Chunks {
				bytes += uint64(c.Bytes)
			}
		}
		list[i] = (&cli.Record{}).Str("kind", t.kind()).Str("name", t.Name).Str("backup", m.Name).
			Revision("revision", t.Revision).
			Num("groups", int64(len(t.owner.Groups))).Num("bytes", int64(bytes)).As("size", cli.ByteCount(bytes))
	}
	return list
}
