// Package fakes3 is a store that speaks the protocol of S3, in the test's own process and reachable
// on this machine alone. It can fail.
package fakes3

import (
	"net/http"
	"net/http/httptest"
	"os"
	"sync/atomic"
	"testing"

	"github.com/johannesboyne/gofakes3"
	"github.com/johannesboyne/gofakes3/backend/s3mem"
)

// Bucket is the only bucket of a Store.
const Bucket = "archive"

// Store is the store.
type Store struct {
	Server      *httptest.Server
	interceptor atomic.Pointer[http.HandlerFunc]
}

// New starts a store, and has this process and those that it starts use it.
func New(t testing.TB) *Store {
	t.Helper()
	backend := s3mem.New()
	if err := backend.CreateBucket(Bucket); err != nil {
		t.Fatal(err)
	}
	serve := gofakes3.New(backend).Server()
	s := &Store{}
	s.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if f := s.interceptor.Load(); f != nil {
			response := &responseTracker{ResponseWriter: w}
			if (*f)(response, r); response.written {
				return
			}
		}
		serve.ServeHTTP(w, r)
	}))
	t.Cleanup(s.Server.Close)
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL_S3": "", "AWS_ENDPOINT_URL": s.Server.URL, "AWS_REGION": "us-east-1",
		"AWS_ACCESS_KEY_ID": "somebody", "AWS_SECRET_ACCESS_KEY": "a secret", "AWS_SESSION_TOKEN": "",
		// The developer's own AWS settings must not redirect a test.
		"AWS_CONFIG_FILE": os.DevNull, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull, "AWS_PROFILE": "",
		"AWS_DEFAULT_REGION": "", "AWS_CA_BUNDLE": "", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "",
	} {
		t.Setenv(name, value)
	}
	return s
}

// Spoil has a function look at each request first. If it answers, or panics with
// http.ErrAbortHandler, the store does not. Nil ends that.
func (s *Store) Spoil(f http.HandlerFunc) {
	if f == nil {
		s.interceptor.Store(nil)
		return
	}
	s.interceptor.Store(&f)
}

// Reject answers a request with an error of S3.
func Reject(w http.ResponseWriter, status int, code string) {
	w.Header().Set("Content-Type", "application/xml")
	w.WriteHeader(status)
	_, _ = w.Write([]byte("<Error><Code>" + code + "</Code><Message>the store says so</Message></Error>"))
}

// responseTracker knows whether somebody has written an answer.
type responseTracker struct {
	http.ResponseWriter
	written bool
}

func (a *responseTracker) WriteHeader(status int) {
	a.written = true
	a.ResponseWriter.WriteHeader(status)
}

func (a *responseTracker) Write(b []byte) (int, error) {
	a.written = true
	return a.ResponseWriter.Write(b)
}
