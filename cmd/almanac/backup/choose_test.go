package backup

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// hourlyBackups takes a backup of each cluster in turn, one an hour from 2000-01-01 00:00 UTC.
func hourlyBackups(t *testing.T, clusters ...string) (dir string) {
	dir = t.TempDir()
	for _, id := range clusters {
		(&idleCluster{id: id}).run(t, 0, "backup", "create", dir)
		<-time.After(time.Hour)
	}
	return dir
}

func TestRestoreBeforeSelectsNewestEarlierBackup(t *testing.T) {
	t.Setenv("TZ", "Europe/Berlin")
	synctest.Test(t, func(t *testing.T) {
		var c idleCluster
		dir := hourlyBackups(t, "a", "a", "a")
		for _, before := range []string{
			"2000-01-01 02:30", "02:30", "today 2:30am", "2000-01-01 01:30 UTC", "2000-01-01T01:30:00Z", "90m ago",
			"90 minutes ago",
		} {
			out := c.run(t, 0, "restore", dir, "--before", before)
			out.wantCount(t, "before Sat 2000-01-01 02:30:00.000 CET is 20000101-010000", 1)
			out.wantCount(t, "taken Sat 2000-01-01 02:00:00.000 CET", 1)
			out.wantCount(t, "20000101-010000", 2) // The result names it too.
		}
		c.run(t, cli.ExitError, "restore", dir, "--before=01:00").wantCount(t, "no backup from before", 1)
		for _, before := range []string{"", "soon", "5 ago"} {
			c.run(t, cli.ExitUsage, "restore", dir, "--before", before).wantCount(t, "remedy:", 1)
		}
		c.run(t, cli.ExitUsage, "restore", dir, "--before=02:30", "--backup=latest")
		c.run(t, cli.ExitUsage, "restore", "--abort", "--before=02:30")
	})
}

func TestRestoreBeforeNeverChoosesBetweenClusters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c idleCluster
		dir := hourlyBackups(t, "a", "b", "a")
		for before, candidates := range map[string]int{"90m ago": 2, "150m ago": 1} {
			out := c.run(t, cli.ExitUsage, "restore", dir, "--before", before)
			out.wantCount(t, "--backup 20000101-000000", 1)
			out.wantCount(t, "--backup 2000", candidates)
		}
	})
}

func TestRestoreBeforeDoesNotSkipCorruptManifest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c idleCluster
		dir := hourlyBackups(t, "a", "a")
		paths, _ := filepath.Glob(filepath.Join(dir, "backups", "*"))
		if err := os.Truncate(paths[1], 10); err != nil {
			t.Fatal(err)
		}
		c.run(t, cli.ExitError, "restore", dir, "--before=30m ago").wantCount(t, "is corrupt", 1)
		c.run(t, 0, "restore", dir, "--before=90m ago")
	})
}

func TestRestoreBeforeRejectsComingTimeAndRevision(t *testing.T) {
	t.Setenv("TZ", "Europe/Berlin")
	synctest.Test(t, func(t *testing.T) {
		var c idleCluster
		dir := hourlyBackups(t, "a")
		for before, remedy := range map[string]string{
			"23:50":              "--before 1999-12-31T23:50:00+01:00",
			"Today 11:50 pm":     "--before 1999-12-31T23:50:00+01:00",
			"01:30 UTC":          "--before 1999-12-31T01:30:00Z",
			"2000-01-03 14:00":   "omit --before",
			"471291478453780480": "use --at",
		} {
			c.run(t, cli.ExitUsage, "restore", dir, "--yes", "--before", before).wantCount(t, remedy, 1)
		}
	})
}

func FuzzParseBefore(f *testing.F) {
	for _, text := range []string{"23:59:59", "today 0:00 UTC", "471291478453780480", "2100-01-01 9:00"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		at, err := parseBefore(text)
		if err == nil && at.After(time.Now()) {
			t.Errorf("%q is accepted as %v", text, at)
		}
	})
}
