// Package fakes3 runs an in-memory S3 server with fault injection. The server runs in the test's
// own process and listens only on the loopback interface.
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

// Store is a running fake S3 server.
type Store struct {
	Server      *httptest.Server
	interceptor atomic.Pointer[http.HandlerFunc]
}

// New starts a server, and sets the AWS environment variables so that this process and its child
// processes use it.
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
		"AWS_ACCESS_KEY_ID": "test-user", "AWS_SECRET_ACCESS_KEY": "a secret", "AWS_SESSION_TOKEN": "",
		// The developer's own AWS settings must not redirect a test.
		"AWS_CONFIG_FILE": os.DevNull, "AWS_SHARED_CREDENTIALS_FILE": os.DevNull, "AWS_PROFILE": "",
		"AWS_DEFAULT_REGION": "", "AWS_CA_BUNDLE": "", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS": "",
		"AWS_DEFAULT_PROFILE": "", "AWS_WEB_IDENTITY_TOKEN_FILE": "",
		// Even a bug must not let a test reach the metadata service of a real machine or container.
		"AWS_EC2_METADATA_SERVICE_ENDPOINT": s.Server.URL, "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI": "",
		"AWS_CONTAINER_CREDENTIALS_FULL_URI": "",
	} {
		t.Setenv(name, value)
	}
	return s
}

// Intercept installs a handler that intercepts each request. If the handler writes a response or
// panics with http.ErrAbortHandler, the store does not process the request. Passing nil removes the
// handler.
func (s *Store) Intercept(f http.HandlerFunc) {
	if f == nil {
		s.interceptor.Store(nil)
		return
	}
	s.interceptor.Store(&f)
}

// Reject responds to a request with an S3 error.
func Reject(w http.ResponseWriter, status int, code string) {
	w.Header().Set("Content-Type", "application/xml")
	w.WriteHeader(status)
	_, _ = w.Write([]byte("<Error><Code>" + code + "</Code><Message>the store says so</Message></Error>"))
}

// responseTracker records whether a handler has written a response.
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
