package archive

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

var usualRetention = Retention{All: 2 * time.Hour, Hourly: 2 * day, Daily: 30 * day}

func scheduledAt(at time.Time) Manifest {
	return Manifest{Scheduled: true, Made: at, Revision: uint64(base.TimestampAt(at.UnixMilli()))}
}

// Hourly passes must never delete a backup that a later tier needs.
func TestRetentionKeepsEachTier(t *testing.T) {
	const interval = 5 * time.Minute
	end := time.Date(2027, 3, 1, 12, 30, 0, 0, time.UTC)
	var entries []Entry
	var want []string
	for at := end.Add(-40 * day); !at.After(end); at = at.Add(interval) {
		entries = append(entries, Entry{Name: Name(at, 0), Manifest: new(scheduledAt(at))})
		if at.Minute() == 30 {
			expired := usualRetention.expired(entries, at)
			entries = slices.DeleteFunc(entries, func(e Entry) bool { return expired[e.Name] })
		}
		age := end.Sub(at)
		hourly := age <= 2*day && at.Minute() == 55
		daily := age <= 30*day && at.Format("15:04") == "23:55"
		if age <= 2*time.Hour || hourly || daily {
			want = append(want, Name(at, 0))
		}
	}
	if !slices.EqualFunc(entries, want, func(e Entry, name string) bool { return e.Name == name }) {
		t.Errorf("the remaining backups are %v, want %q", entries, want)
	}
}

func TestRetentionDoesNotCountLongGaps(t *testing.T) {
	at := time.Date(2027, 3, 1, 12, 0, 0, 0, time.UTC)
	var entries []Entry
	backUpAfter := func(gap time.Duration) {
		at = at.Add(gap)
		entries = append(entries, Entry{Name: Name(at, 0), Manifest: new(scheduledAt(at))})
		expired := usualRetention.expired(entries, at)
		entries = slices.DeleteFunc(entries, func(e Entry) bool { return expired[e.Name] })
	}
	for i, gap := range []time.Duration{0, day, day, time.Minute, 50 * day, time.Minute, 29 * day} {
		backUpAfter(gap)
		if len(entries) != i+1 {
			t.Fatalf("%d of %d backups remain after a gap of %v", len(entries), i+1, gap)
		}
	}
	for range 31 {
		backUpAfter(day)
	}
	if age := at.Sub(entries[0].Manifest.Time()); age != 30*day {
		t.Errorf("a month after the gaps, the oldest backup has the age %v", age)
	}
}

func TestRetentionCountsUpToTwoDaysOfAFullLocation(t *testing.T) {
	full := time.Date(2027, 3, 1, 12, 0, 0, 0, time.UTC)
	var entries []Entry
	for age := 30 * day; age >= 0; age -= day {
		entries = append(entries, Entry{Name: age.String(), Manifest: new(scheduledAt(full.Add(-age)))})
	}
	for refusedAfter, want := range map[time.Duration]int{0: 0, day: 1, 2 * day: 2, 100 * day: 2} {
		policy := usualRetention
		policy.Refused = full.Add(refusedAfter)
		expired := policy.expired(entries, full.Add(100*day))
		maps.DeleteFunc(expired, func(_ string, expired bool) bool { return !expired })
		if len(expired) != want {
			t.Errorf("after %v, the backups %v have expired; want %d", refusedAfter, expired, want)
		}
	}
}

func TestRetentionThinsClusterThatIsAhead(t *testing.T) {
	now := time.Date(2027, 3, 1, 12, 30, 0, 0, time.UTC)
	var entries []Entry
	for _, age := range []time.Duration{185 * time.Minute, 180 * time.Minute, 5 * time.Minute, 0} {
		m := scheduledAt(now.Add(365*day - age))
		m.Made = now.Add(-age)
		entries = append(entries, Entry{Name: age.String(), Manifest: &m})
	}
	for name, expired := range usualRetention.expired(entries, now) {
		if expired != (name == entries[0].Name) {
			t.Errorf("the backup with the age %s has expired: %v", name, expired)
		}
	}
}

func TestThinKeepsSafeguards(t *testing.T) {
	now := time.Now()
	policy := usualRetention
	policy.Interval = 40 * day
	for name, test := range map[string]struct {
		change  func(old, later *Manifest)
		corrupt bool
		deleted int
	}{
		"superseded":       {change: func(_, _ *Manifest) {}, deleted: 1},
		"corrupt later":    {change: func(_, _ *Manifest) {}, corrupt: true},
		"not scheduled":    {change: func(old, _ *Manifest) { old.Scheduled = false }},
		"another cluster":  {change: func(old, _ *Manifest) { old.Cluster = "lost" }},
		"slow cluster":     {change: func(old, _ *Manifest) { old.Made = now }},
		"incomplete later": {change: func(_, later *Manifest) { later.Omitted = []Owner{{Topic: "t"}} }},
		"salvaged later":   {change: func(_, later *Manifest) { later.Salvage = &Salvage{} }},
		"backups stopped":  {change: func(old, later *Manifest) { *later = scheduledAt(old.Made.Add(time.Minute)) }},
	} {
		t.Run(name, func(t *testing.T) {
			a, path := opened(t)
			old, later := scheduledAt(now.Add(-40*day)), scheduledAt(now)
			test.change(&old, &later)
			saveManifest(t, a, b1, old, "a")
			chunk := saveManifest(t, a, b2, later, "x").Ranges[0].Chunks[0]
			if test.corrupt {
				must(t, os.Truncate(filepath.Join(path, chunk.path()), 3))
			}
			done, err := a.Thin(t.Context(), policy, now.Add(6*day))
			left := chunkFiles(t, path)
			if err != nil || len(done.Backups) != test.deleted || len(left) != 2-test.deleted {
				t.Errorf("within the grace period: %+v, %q, %v", done, left, err)
			}
			_, err = a.Thin(t.Context(), policy, now.Add(8*day))
			if left := chunkFiles(t, path); err != nil || len(left) != 2-test.deleted {
				t.Errorf("after the grace period: %q, %v", left, err)
			}
		})
	}
}

func TestVerifyReportsConcurrentlyPrunedBackup(t *testing.T) {
	a, _ := opened(t)
	saveManifest(t, a, b1, Manifest{}, "a")
	saveManifest(t, a, b2, Manifest{}, "x")
	entries, err := a.Entries(t.Context())
	must(t, err)
	pruneAll(t, a, b2)
	entries, err = a.Verify(t.Context(), entries, func(uint64) {})
	if err != nil || len(entries) != 2 || !IsPruned(entries[0].Err) || entries[1].Err != nil {
		t.Errorf("got %+v, %v", entries, err)
	}
}
