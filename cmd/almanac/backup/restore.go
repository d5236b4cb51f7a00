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
	"github.com/almanacdb/almanac/internal/disk/archive"
)

// restoreFlags is a restore as the command line asks for it.
type restoreFlags struct {
	backup            string
	keyspaces, topics []string
	at                string
	users             bool
	resume, dry       bool
	noThrottle        bool
	abort, yes        bool
}

// NewRestoreCommand returns almanac restore.
func NewRestoreCommand(a *cli.App) *cobra.Command {
	var r restoreFlags
	cmd := &cobra.Command{
		Use:   "restore FROM",
		Short: "Bring back what a backup has: all of it, or some keyspaces and topics",
		Long: `Bring back what a backup in a directory or in S3 has: all of it, or the keyspaces and topics that
you name. They must not exist any more, or get another name: orders=orders-before. The keyspace
default must be empty instead. Nobody can read or write there until everything is back.

The past of keys is readable up to the moment of the backup. Consumer groups are paused, because
they may have had events after that moment which they would now get again.

With --at, keyspaces come back as they were earlier. Topics have no such history, and come back as
of the backup.

Restoring into default erases its history of deleted keys. The command warns first if that history
has changes that the backup lacks, and asks for confirmation on a terminal.

If a restore was interrupted, run it again: it starts over, or continues with --resume. To abandon
it, run "almanac restore --abort" without FROM. That deletes the keyspaces and topics named
"NAME (being restored)" and makes default usable again.`,
		Example: "almanac restore /mnt/backups\nalmanac restore /mnt/backups --topic reminders\nalmanac restore " +
			"/mnt/backups --keyspace orders=orders-before\n" +
			"almanac restore /mnt/backups --keyspace orders=orders-before --at 'yesterday 17:00'\nalmanac restore " +
			"--abort",
		Args: r.checkArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if !r.abort {
				return r.run(cmd.Context(), a, args[0])
			}
			if err := a.Confirm(r.yes, false, "aborting all unfinished restores"); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error { return abortRestores(cmd.Context(), a, c) })
		},
	}
	cmd.Flags().StringVar(&r.backup, "backup", "",
		"name of the backup (default: the latest, if all are of one cluster)")
	cmd.Flags().StringArrayVar(&r.keyspaces, "keyspace", nil,
		"restore only this keyspace, or K=NEW to give it another name; may be repeated")
	cmd.Flags().StringArrayVar(&r.topics, "topic", nil,
		"restore only this topic, or T=NEW to give it another name; may be repeated")
	cmd.Flags().StringVar(&r.at, "at", "", "restore keyspaces as of this time or revision, which is before the backup")
	cmd.Flags().BoolVar(&r.users, "users", false,
		"also restore users, roles and passwords, but no tokens; root is never changed")
	cmd.Flags().BoolVar(&r.resume, "resume", false, "continue an interrupted restore of the same data")
	cmd.Flags().BoolVar(&r.noThrottle, "hurry", false,
		"send more at a time; for a cluster that has no other clients, which would wait")
	cmd.Flags().BoolVar(&r.dry, "dry-run", false, "check the cluster and read the backup, but change nothing")
	cmd.Flags().BoolVar(&r.abort, "abort", false, "discard the data of all unfinished restores; takes no FROM")
	cli.YesFlag(cmd, &r.yes)
	return cmd
}

// checkArgs rejects anything beside --abort that would suggest a narrower or harmless effect.
func (r *restoreFlags) checkArgs(cmd *cobra.Command, args []string) error {
	if !r.abort {
		return cli.CheckArgs(cmd, args)
	}
	conflicting := []string{"backup", "keyspace", "topic", "at", "users", "resume", "hurry", "dry-run"}
	if len(args) > 0 || slices.ContainsFunc(conflicting, cmd.Flags().Changed) {
		return cli.Usage(
			errors.New("--abort discards all unfinished restores, and takes neither FROM nor a restore's flags"),
			"run: almanac restore --abort")
	}
	return nil
}

// run restores from the backups at a location.
func (r *restoreFlags) run(ctx context.Context, a *cli.App, location string) error {
	from, err := archive.Open(location)
	if err != nil {
		return err
	}
	m, err := chooseBackup(ctx, from, r.backup)
	if err != nil {
		return err
	}
	targets, err := r.targets(m)
	if err == nil && r.at != "" {
		err = setRestoreRevision(targets, r.at)
	}
	if err != nil {
		return err
	}
	return a.With(ctx, func(c *client.Client) error {
		w := &restoreRun{
			app: a, client: c, from: from, backup: m, targets: targets,
			users: r.users, resume: r.resume, noThrottle: r.noThrottle, confirmed: r.yes, meter: cli.NewMeter(a),
		}
		if err := w.check(ctx, r.dry); err != nil {
			return err
		}
		if len(r.keyspaces)+len(r.topics) == 0 {
			w.warnOmitted()
		}
		if err := w.confirmErasure(r.yes || r.dry); err != nil {
			return err
		}
		if !r.dry {
			err := w.run(ctx)
			w.meter.Clear()
			if err != nil {
				return cli.Partial(err,
					"run the command again with --resume to continue, or abandon it: almanac restore --abort")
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

// target is a keyspace or topic that is restored.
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

// setRestoreRevision has keyspaces come back as they were at a time or revision.
func setRestoreRevision(targets []target, when string) error {
	at, err := cli.ParseRevision(when)
	if err != nil {
		return err
	}
	found := false
	for _, t := range targets {
		if t.owner.Topic == "" {
			t.Revision, found = at, true
		}
	}
	if !found {
		return cli.Usage(errors.New("--at needs a keyspace: only keys have a history"),
			"leave it out; topics come back as of the backup")
	}
	return nil
}

// targets returns what is restored, and under which names.
func (r *restoreFlags) targets(m *archive.Manifest) (list []target, err error) {
	add := func(o *archive.Owner, name string) {
		t := &almanacv1.BackupTarget{Name: name, Revision: m.Revision, HasGroups: true, Owner: &almanacv1.BackupOwner{
			Keyspace: o.Keyspace, Topic: o.Topic, Id: o.ID, Record: o.Record, Groups: o.Groups, Made: o.Made,
		}}
		parts := m.Of(o)
		for _, part := range parts {
			r := &almanacv1.BackupRange{Horizon: part.Horizon, Start: part.Start, Partition: part.Partition}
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
				return cli.Usagef("two %ss cannot both be called %q", what, renamed)
			}
			has, found := []string{}, false
			for i := range m.Owners {
				switch o := &m.Owners[i]; name(o) {
				case "": // it is of the other kind
				case old:
					found = true
					add(o, renamed)
				default:
					has = append(has, cli.Printable([]byte(name(o))))
				}
			}
			if !found {
				return cli.Usage(fmt.Errorf("backup %s has no %s %q", m.Name, what, old),
					"it has "+cmp.Or(strings.Join(has, ", "), "none"))
			}
		}
		return nil
	}
	if err := pick(r.keyspaces, "keyspace", func(o *archive.Owner) string { return o.Keyspace }); err != nil {
		return nil, err
	}
	return list, pick(r.topics, "topic", func(o *archive.Owner) string { return o.Topic })
}

// rename reads OLD or OLD=NEW. Names may have a = too, so OLD is the longest one that is known.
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

// results shows what was restored, or would be.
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
