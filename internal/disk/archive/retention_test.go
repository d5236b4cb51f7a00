package archive

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// saveManifest creates a backup from a manifest, with one chunk for each letter.
func saveManifest(t *testing.T, a *Archive, name string, m Manifest, letters string) *Manifest {
	t.Helper()
	s, err := a.Begin(t.Context(), name, m.Made)
	must(t, err)
	m.Ranges = []Range{chunked(t, s, letters)}
	if done, err := s.Finish(t.Context(), &m, m.Made); !done {
		t.Fatal(err)
	}
	return &m
}

// pruneAll prunes with a retention of zero, and checks which backups remain.
func pruneAll(t *testing.T, a *Archive, want ...string) Pruned {
	t.Helper()
	done, err := a.Prune(t.Context(), time.Now(), time.Now().Add(8*day))
	must(t, err)
	if names, err := a.List(t.Context()); err != nil || !slices.Equal(names, want) {
		t.Errorf("the remaining backups are %q, %v; want %q", names, err, want)
	}
	return done
}

func TestPruneKeepsNewestBackupOfEachCluster(t *testing.T) {
	a, _ := opened(t)
	for i, cluster := range []string{"old", "old", "new", "new"} {
		saveManifest(t, a, nthName(uint16(i+1)), Manifest{Cluster: cluster}, cluster)
	}
	pruneAll(t, a, b2, b4)
	whole(t, a, b2, "old")
}

func TestPruneKeepsBackupThatLaterOnesOmitFrom(t *testing.T) {
	orders, carts := Owner{Keyspace: "orders"}, Owner{Topic: "carts"}
	complete := Manifest{Owners: []Owner{orders, carts}}
	noOrders := Manifest{Owners: []Owner{carts}, Omitted: []Owner{orders}}
	noCarts := Manifest{Owners: []Owner{orders}, Omitted: []Owner{carts}}
	deletedCarts := Manifest{Owners: []Owner{orders}}
	for name, test := range map[string]struct {
		backups []Manifest
		legacy  int // how many of the first backups do not record their omissions
		want    []string
	}{
		"newest complete":             {[]Manifest{complete, complete, noOrders, noOrders}, 0, []string{b2, b4}},
		"complete before creation":    {[]Manifest{deletedCarts, noCarts}, 0, []string{b1, b2}},
		"always the same omission":    {[]Manifest{noCarts, noCarts, noCarts}, 1, []string{b3}},
		"different omissions":         {[]Manifest{noCarts, noOrders}, 0, []string{b1, b2}},
		"complete again":              {[]Manifest{complete, noCarts, complete}, 0, []string{b3}},
		"deleted topic":               {[]Manifest{complete, deletedCarts}, 1, []string{b2}},
		"omission that is unrecorded": {[]Manifest{complete, complete, noCarts}, 3, []string{b2, b3}},
	} {
		t.Run(name, func(t *testing.T) {
			a, _ := opened(t)
			for i, m := range test.backups {
				m := saveManifest(t, a, nthName(uint16(i+1)), m, "abc")
				if i < test.legacy {
					m.Complete, m.Omitted = false, nil
					must(t, a.files.write(t.Context(), manifests+m.Name+".json", encode(m)))
				}
			}
			pruneAll(t, a, test.want...)
		})
	}
}

func TestPruneKeepsIntactBackupWhenLaterOnesAreCorrupt(t *testing.T) {
	a, path := opened(t)
	saveManifest(t, a, b1, Manifest{}, "abc")
	chunk := saveManifest(t, a, b2, Manifest{}, "abx").Ranges[0].Chunks[2]
	must(t, os.WriteFile(filepath.Join(path, chunk.path()), make([]byte, chunk.Stored), 0o600))
	saveManifest(t, a, b3, Manifest{}, "abx") // The size is unchanged, so this reuses the corrupt chunk.
	done := pruneAll(t, a, b1, b3)
	if i := slices.IndexFunc(done.Spared, func(s Spared) bool { return strings.Contains(s.Reason, chunk.Sum) }); i < 0 {
		t.Errorf("no reason names the corrupt chunk: %+v", done.Spared)
	}
	whole(t, a, b1, "abc")

	// This is the remedy that verify suggests.
	must(t, os.Remove(filepath.Join(path, chunk.path())))
	saveManifest(t, a, b4, Manifest{}, "abx")
	pruneAll(t, a, b4)
	whole(t, a, b4, "abx")
}

func TestArchiveOrdersBackupsByRevision(t *testing.T) {
	a, _ := opened(t)
	now := time.Now()
	save := func(clock, actual time.Time, letters string) string {
		revision := uint64(base.TimestampAt(actual.UnixMilli()))
		return saveManifest(t, a, Name(clock, 0), Manifest{Made: clock, Revision: revision}, letters).Name
	}
	save(now.Add(365*day), now.Add(-50*day), "ahead")
	save(now.Add(-40*day), now.Add(-40*day), "right")
	whole(t, a, "", "right")

	behind := save(now.Add(-365*day), now.Add(-2*day), "behind")
	save(now, now, "latest")
	_, err := a.Prune(t.Context(), now.Add(-30*day), now)
	must(t, err)
	whole(t, a, behind, "behind")
}

func TestReadDoesNotSkipCorruptLatestManifest(t *testing.T) {
	a, _ := opened(t)
	saveManifest(t, a, b2, Manifest{Revision: 7}, "abc")
	must(t, a.files.write(t.Context(), manifests+b1+".json", []byte("corrupt")))
	whole(t, a, "", "abc")
	must(t, a.files.write(t.Context(), manifests+b3+".json", []byte("corrupt")))
	if _, err := a.Read(t.Context(), ""); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("Read = %v", err)
	}
}
