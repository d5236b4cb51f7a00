package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

// backupChoice holds the flags that select the backup to restore.
type backupChoice struct {
	name   string
	before pastTime
	// chosen is the name under which read has found the backup. It differs from the name in the
	// manifest if a user has renamed that file.
	chosen string
}

func (c *backupChoice) addFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&c.name, "backup", "",
		"name of the backup to restore, as shown by \"almanac backup list\" (default: the latest, if all backups are "+
			"of one cluster)")
	cmd.Flags().Var(&c.before, "before",
		"restore the newest backup before this time, such as '14:00', '2027-01-02 14:00 UTC' or '20m ago'. A time "+
			"without a zone is local")
	cobra.CheckErr(cmd.RegisterFlagCompletionFunc("before", cobra.NoFileCompletions))
}

// read returns the manifest of the selected backup, which by default is the most recent one.
//
// A name is required if the archive holds backups of several clusters. After a disaster, the most
// recent backup could be one of the new, empty cluster, and the user could restore it by accident.
func (c *backupChoice) read(ctx context.Context, a *cli.App, from *archive.Archive) (*archive.Manifest, error) {
	if c.name != "" && c.before.given {
		return nil, cli.Usage(errors.New("--backup and --before cannot be combined"), "omit one of them")
	}
	if c.name != "" && c.name != latest {
		c.chosen = strings.TrimSuffix(c.name, ".json") // also accept the manifest's file name
		return from.Read(ctx, c.chosen)
	}
	entries, err := from.Entries(ctx)
	if err != nil {
		return nil, err
	}
	if len(entries) == 0 {
		return nil, from.NoBackup()
	}
	clusters := len(archive.Clusters(entries))
	if c.before.given {
		entries = slices.DeleteFunc(entries, func(e archive.Entry) bool { return !e.Before(c.before.at) })
	}
	if len(entries) == 0 {
		return nil, fault.New(fault.NotFound, "there is no backup from before %s", &c.before).
			WithRemedy("check the time and its zone; `almanac backup list %s` shows all backups", from.Arguments())
	}
	if clusters > 1 {
		return nil, cli.Usage(
			fmt.Errorf("the location holds backups of %d clusters, so --backup is required", clusters),
			c.suggestNames(entries))
	}
	if err := checkNotSalvaged(entries); err != nil {
		return nil, err
	}
	c.chosen = entries[len(entries)-1].Name
	m, err := from.Read(ctx, c.chosen)
	if err == nil && c.before.given {
		c.announce(a, m)
	}
	return m, err
}

// announce shows how the time of --before was understood, and which backup it has selected.
func (c *backupChoice) announce(a *cli.App, m *archive.Manifest) {
	a.Note(fmt.Sprintf("the newest backup before %s is %s, taken %s", &c.before, m.Name, localTime(m.Time())))
}

// suggestNames returns a remedy that names the newest candidate of each cluster.
func (c *backupChoice) suggestNames(candidates []archive.Entry) string {
	clusters := archive.Clusters(candidates)
	choices := make([]string, len(clusters))
	for _, e := range candidates {
		if e.Err == nil {
			id := e.Manifest.Cluster
			choices[slices.Index(clusters, id)] = fmt.Sprintf("--backup %s (cluster %s, taken %s)",
				e.Name, cli.Printable([]byte(id)), localTime(e.Manifest.Time()))
		}
	}
	action := "choose the latest backup of one cluster"
	if c.before.given {
		action = fmt.Sprintf("replace --before with one cluster's newest backup before %s", &c.before)
	}
	return action + ": " + strings.Join(choices, " or ") + "; `almanac backup list` shows all backups"
}

// checkNotSalvaged fails if the latest backup is salvaged and the location also has an ordinary
// one. The salvaged backup has the higher revision even if its data is older.
func checkNotSalvaged(entries []archive.Entry) error {
	last := len(entries) - 1
	if last < 0 || entries[last].Err != nil || entries[last].Manifest.Salvage == nil {
		return nil
	}
	for _, e := range slices.Backward(entries) {
		if e.Err == nil && e.Manifest.Salvage == nil {
			return cli.Usage(errors.New("the location holds salvaged and ordinary backups, so --backup is required"),
				fmt.Sprintf("choose --backup %s (salvaged) or --backup %s (ordinary); salvaged data from a lagging "+
					"node can be older than the ordinary backup", entries[last].Name, e.Name))
		}
	}
	return nil
}

// pastTime is the value of --before: a time, or a duration followed by "ago".
type pastTime struct {
	at    time.Time
	given bool
}

// Set implements pflag.Value.
func (p *pastTime) Set(text string) (err error) {
	p.given = true
	span, relative := strings.CutSuffix(strings.TrimSpace(text), " ago")
	if !relative {
		p.at, err = parseBefore(text)
		return err
	}
	age, err := timetext.ParseSpan(span)
	p.at = time.Now().Add(-age.Abs())
	return err
}

// parseBefore rejects the two mistakes that would select the latest backup: a revision, and a time
// that is still to come. That backup may already contain the damage that the user wants to undo.
func parseBefore(text string) (time.Time, error) {
	text = strings.TrimSpace(text)
	number, err := strconv.ParseUint(text, 10, 64)
	if err == nil && number > uint64(base.MaxTimestamp.Millis()) {
		return time.Time{}, fault.New(fault.Invalid, "the number is too large for milliseconds since 1970").
			WithRemedy("pass a time; to restore keyspaces as of a revision, use --at")
	}
	at, err := cli.ParseEarlier(text)
	if err != nil {
		return at, err
	}
	if !at.After(time.Now()) {
		return at, nil
	}
	remedy := "check the date and the zone; for the latest backup, omit --before"
	if timetext.IsTimeOfDay(text) {
		remedy = "if you mean yesterday, write --before " + at.AddDate(0, 0, -1).Format(time.RFC3339)
	}
	return at, fault.New(fault.Invalid, "it means %s, which is still to come", localTime(at)).WithRemedy("%s", remedy)
}

// String implements pflag.Value.
func (p *pastTime) String() string {
	if !p.given {
		return ""
	}
	return localTime(p.at)
}

// Type implements pflag.Value.
func (p *pastTime) Type() string { return "time" }

func localTime(t time.Time) string { return cli.ClockText(t.UnixMilli(), cli.LocalZone()) }
