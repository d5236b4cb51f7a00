package archive

import (
	"context"
	"slices"
	"testing"
	"time"
)

// recordingFiles records the names of the files that are read successfully.
type recordingFiles struct {
	files
	reads []string
}

func (f *recordingFiles) read(ctx context.Context, name string) ([]byte, error) {
	data, err := f.files.read(ctx, name)
	if err == nil {
		f.reads = append(f.reads, name)
	}
	return data, err
}

func TestSavingReadsOneManifest(t *testing.T) {
	a, _ := opened(t)
	now := time.Now()
	saved(t, a, b1, now, "abc")
	saved(t, a, b2, now, "abx")
	saved(t, a, Name(now.Add(365*day), 0), now, "future")
	recorder := &recordingFiles{files: a.files}
	a.files = recorder
	saved(t, a, b3, now, "abx")
	if want := []string{manifests + b2 + ".json"}; !slices.Equal(recorder.reads, want) {
		t.Errorf("the backup has read %q, want %q", recorder.reads, want)
	}
}
