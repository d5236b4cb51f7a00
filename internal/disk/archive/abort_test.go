package archive

import (
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/fakes3"
)

func allFiles(t *testing.T, a *Archive) (names []string) {
	t.Helper()
	for _, folder := range []string{manifests, drafts, chunks} {
		files, err := a.files.list(t.Context(), folder)
		must(t, err)
		for _, f := range files {
			names = append(names, f.name)
		}
	}
	return names
}

func TestAbortDeletesOnlyOwnUploads(t *testing.T) {
	a, path := opened(t)
	finishedBackup := saved(t, a, b1, time.Now(), "abc")
	running, err := a.Begin(t.Context(), b2, time.Now())
	must(t, err)
	chunked(t, running, "abx")
	want := allFiles(t, a)

	failed, err := a.Begin(t.Context(), b3, time.Now())
	must(t, err)
	chunked(t, failed, "abx")
	chunked(t, failed, "ayz") // as after the loss of a snapshot
	must(t, failed.Abort(t.Context()))
	must(t, finishedBackup.Abort(t.Context()))
	if got := allFiles(t, a); !slices.Equal(got, want) {
		t.Errorf("the files are %q, want %q", got, want)
	}
	if _, err := os.Stat(filepath.Join(path, chunks, b3)); err == nil {
		t.Error("the folder of the failed backup remains")
	}
}

func TestAbortKeepsUploadsIfManifestMayExist(t *testing.T) {
	const full, failing = http.StatusInsufficientStorage, http.StatusInternalServerError
	for name, test := range map[string]struct {
		folder   string
		statuses []int // of the attempts to write into the folder
		kept     int
	}{
		"no space for the draft":    {drafts, []int{failing, full}, 0},
		"no space for the manifest": {manifests, []int{full}, 0},
		"unknown outcome":           {manifests, []int{failing, full}, 2},
	} {
		t.Run(name, func(t *testing.T) {
			a, store := inS3(t)
			saved(t, a, b1, time.Now(), "abc")
			before := len(allFiles(t, a))
			var attempts atomic.Int64
			store.Intercept(func(w http.ResponseWriter, r *http.Request) {
				if r.Method == http.MethodPut && strings.Contains(r.URL.Path, test.folder) {
					fakes3.Reject(w, test.statuses[attempts.Add(1)-1], "Injected")
				}
			})
			s, err := a.Begin(t.Context(), b2, time.Now())
			must(t, err)
			m := &Manifest{Ranges: []Range{chunked(t, s, "abx")}}
			if _, err := s.Finish(t.Context(), m, time.Now()); err == nil {
				t.Fatal("the backup has succeeded")
			}
			must(t, s.Abort(t.Context()))
			if got := allFiles(t, a); len(got) != before+test.kept {
				t.Errorf("the files are %q, want %d of the failed backup", got, test.kept)
			}
			whole(t, a, b1, "abc")
		})
	}
}
