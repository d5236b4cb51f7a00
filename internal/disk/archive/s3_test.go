package archive

import (
	"bytes"
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fakes3"
)

const place = "s3://" + fakes3.Bucket + "/a/b"

func inS3(t *testing.T) (*Archive, *fakes3.Store) {
	t.Helper()
	store := fakes3.New(t)
	a, err := Open(place)
	must(t, err)
	return a, store
}

// An archive in S3 behaves like one in a directory.
func TestS3(t *testing.T) {
	a, _ := inS3(t)
	now := time.Now()
	saved(t, a, b1, now.Add(-50*day), "abc")
	saved(t, a, b2, now, "axc")
	whole(t, a, b1, "abc")
	whole(t, a, b2, "axc")
	if _, err := a.Read(t.Context(), b3); fault.KindOf(err) != fault.NotFound {
		t.Errorf("no such backup: %v", err)
	}
	done, err := a.Prune(t.Context(), now.Add(-30*day), now.Add(8*day))
	if err != nil || len(done.Backups) != 1 || done.Bytes == 0 {
		t.Errorf("pruned %+v, %v", done, err)
	}
	whole(t, a, b2, "axc")
	if names, err := a.List(t.Context()); err != nil || len(names) != 1 {
		t.Errorf("there are %q, %v", names, err)
	}
	all, err := a.files.list(t.Context(), "")
	if err != nil || len(all) != 4 {
		t.Errorf("there are %v, %v", all, err)
	}
}

// Operations succeed although the store fails intermittently.
func TestS3SurvivesIntermittentFailures(t *testing.T) {
	a, store := inS3(t)
	var n atomic.Int64
	store.Intercept(func(w http.ResponseWriter, r *http.Request) {
		switch n.Add(1) % 5 {
		case 1:
			fakes3.Reject(w, http.StatusServiceUnavailable, "SlowDown")
		case 2:
			if r.Method == http.MethodGet { // the connection is lost amid the answer
				w.Header().Set("Content-Length", "1000")
				_, _ = w.Write([]byte("half"))
			}
			panic(http.ErrAbortHandler)
		}
	})
	saved(t, a, b1, time.Now(), "abc")
	saved(t, a, b2, time.Now(), "axc")
	whole(t, a, b2, "axc")
}

// Every error that a user can fix has a remedy.
func TestS3ErrorsHaveRemedies(t *testing.T) {
	for name, test := range map[string]struct {
		status int
		code   string
		kind   fault.Kind
	}{
		"no rights":    {http.StatusForbidden, "AccessDenied", fault.PermissionDenied},
		"a wrong key":  {http.StatusForbidden, "SignatureDoesNotMatch", fault.PermissionDenied},
		"no space":     {http.StatusInsufficientStorage, "XMinioStorageFull", fault.DiskFull},
		"over quota":   {http.StatusForbidden, "QuotaExceeded", fault.DiskFull},
		"no bucket":    {http.StatusNotFound, "NoSuchBucket", fault.NotFound},
		"out of order": {http.StatusInternalServerError, "InternalError", fault.Unavailable},
	} {
		t.Run(name, func(t *testing.T) {
			a, store := inS3(t)
			store.Intercept(func(w http.ResponseWriter, _ *http.Request) { fakes3.Reject(w, test.status, test.code) })
			_, err := a.Begin(t.Context(), b1, time.Now())
			if fault.KindOf(err) != test.kind || !strings.Contains(err.Error(), store.Server.URL) ||
				fault.As(err).Remedy == "" {
				t.Errorf("got %v", err)
			}
			store.Intercept(nil)
			s, err := a.Begin(t.Context(), b1, time.Now())
			must(t, err)
			if test.kind == fault.Unavailable {
				return // a store that has answered before gets a minute
			}
			store.Intercept(func(w http.ResponseWriter, _ *http.Request) { fakes3.Reject(w, test.status, test.code) })
			if _, err := s.Put(t.Context(), 1, nil, bytes.Repeat([]byte("x"), 100)); fault.KindOf(err) != test.kind {
				t.Errorf("got %v", err)
			}
		})
	}
}

func TestNeedsNewCredentialsRecognizesRejections(t *testing.T) {
	a, store := inS3(t)
	for _, test := range []struct {
		status int
		code   string
		want   bool
	}{
		{http.StatusForbidden, "InvalidAccessKeyId", true},
		{http.StatusForbidden, "AccessDenied", true},
		{http.StatusBadRequest, "ExpiredToken", true},
		{http.StatusBadRequest, "InvalidToken", true},
		{http.StatusForbidden, "QuotaExceeded", false},
		{http.StatusNotFound, "NoSuchBucket", false},
	} {
		store.Intercept(func(w http.ResponseWriter, _ *http.Request) { fakes3.Reject(w, test.status, test.code) })
		if _, err := a.List(t.Context()); NeedsNewCredentials(err) != test.want {
			t.Errorf("%s: %v", test.code, err)
		}
	}

	untrusted := httptest.NewTLSServer(http.NotFoundHandler())
	defer untrusted.Close()
	t.Setenv("AWS_ENDPOINT_URL", untrusted.URL)
	a, err := Open(place)
	must(t, err)
	if _, err := a.List(t.Context()); !NeedsNewCredentials(err) {
		t.Errorf("an untrusted certificate: %v", err)
	}
}

// A cancelled operation returns without waiting for the store.
func TestS3StopsWhenCancelled(t *testing.T) {
	a, store := inS3(t)
	s, err := a.Begin(t.Context(), b1, time.Now())
	must(t, err)
	ctx, interrupt := context.WithCancel(t.Context())
	store.Intercept(func(http.ResponseWriter, *http.Request) {
		interrupt()
		panic(http.ErrAbortHandler)
	})
	if _, err := s.Put(ctx, 1, nil, []byte("x")); err != context.Canceled {
		t.Errorf("got %v", err)
	}
}

func TestOpenValidatesLocations(t *testing.T) {
	fakes3.New(t)
	for _, place := range []string{
		"", "s3:/bucket/a", "s3:bucket", "s3://", "s3:///a", "s3://b/a", "gs://bucket/a", "https://bucket.example.com",
		"s3://bucket/a?credentials=", "s3://bucket/a?x=y", "s3://b!/a%zz",
	} {
		if _, err := Open(place); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%s: %v", place, err)
		}
	}
	t.Setenv("AWS_ENDPOINT_URL", "storage.example.com")
	if _, err := Open(place); fault.KindOf(err) != fault.Invalid {
		t.Errorf("an address without a scheme: %v", err)
	}
}

// Without credentials, no request is sent.
func TestS3WithoutCredentials(t *testing.T) {
	store := fakes3.New(t)
	store.Intercept(func(w http.ResponseWriter, r *http.Request) {
		t.Errorf("%s %s", r.Method, r.URL)
		fakes3.Reject(w, http.StatusForbidden, "AccessDenied")
	})
	for _, name := range []string{"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} {
		t.Setenv(name, "")
	}
	for _, name := range []string{"AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"} {
		t.Setenv(name, t.TempDir()+"/none")
	}
	if _, err := Open(place); fault.KindOf(err) != fault.Unauthenticated {
		t.Errorf("got %v", err)
	}
}
