package archive

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fakes3"
)

// pipeListener accepts in-memory connections, over which HTTP can run in simulated time.
type pipeListener chan net.Conn

func (l pipeListener) Accept() (net.Conn, error) {
	if conn, ok := <-l; ok {
		return conn, nil
	}
	return nil, net.ErrClosed
}

func (l pipeListener) Close() error   { close(l); return nil }
func (l pipeListener) Addr() net.Addr { return &net.TCPAddr{} }

// inSimulatedS3 runs a test in simulated time, with an archive in a fake store.
func inSimulatedS3(t *testing.T, test func(*testing.T, *Archive, *fakes3.Store)) {
	store := fakes3.New(t)
	synctest.Test(t, func(t *testing.T) {
		listener, server := make(pipeListener), &http.Server{Handler: store.Server.Config.Handler}
		go server.Serve(listener)
		defer server.Close()
		a, err := Open(place)
		must(t, err)
		a.files.(*bucket).transport.DialContext = func(context.Context, string, string) (net.Conn, error) {
			near, far := net.Pipe()
			listener <- far
			return near, nil
		}
		test(t, a, store)
	})
}

// stall sends the start of a response to a GET, and reads nothing of an upload. It then blocks.
func stall(t *testing.T, w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodGet {
		w.Header().Set("Content-Length", "100000")
		w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
		_, _ = w.Write(bytes.Repeat([]byte(" "), 50000))
	}
	<-t.Context().Done()
	panic(http.ErrAbortHandler)
}

func TestS3RetriesStalledRequests(t *testing.T) {
	data := make([]byte, 1<<20)
	for name, request := range map[string]func(context.Context, files) error{
		"write":  func(ctx context.Context, f files) error { return f.write(ctx, "file", data) },
		"read":   func(ctx context.Context, f files) error { _, err := f.read(ctx, "file"); return err },
		"list":   func(ctx context.Context, f files) error { _, err := f.list(ctx, chunks); return err },
		"remove": func(ctx context.Context, f files) error { return f.remove(ctx, "other") },
	} {
		t.Run(name, func(t *testing.T) {
			inSimulatedS3(t, func(t *testing.T, a *Archive, store *fakes3.Store) {
				ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
				defer cancel()
				must(t, a.files.write(ctx, "file", data))
				store.Intercept(func(w http.ResponseWriter, r *http.Request) {
					store.Intercept(nil)
					stall(t, w, r)
				})
				if err := request(ctx, a.files); err != nil {
					t.Errorf("after one stall: %v", err)
				}
				store.Intercept(func(w http.ResponseWriter, r *http.Request) { stall(t, w, r) })
				if err := request(ctx, a.files); fault.KindOf(err) != fault.Unavailable {
					t.Errorf("when every attempt stalls: %v", err)
				}
			})
		})
	}
}

func TestS3CompletesSlowTransfers(t *testing.T) {
	inSimulatedS3(t, func(t *testing.T, a *Archive, store *fakes3.Store) {
		const parts, partSize = 8, 128 << 10
		store.Intercept(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
			for range parts {
				<-time.After(stallTimeout / 4)
				if r.Method == http.MethodGet {
					_, _ = w.Write(make([]byte, partSize))
				} else {
					_, _ = io.CopyN(io.Discard, r.Body, partSize)
				}
			}
			_, _ = io.Copy(io.Discard, r.Body)
			_, _ = w.Write(nil)
		})
		must(t, a.files.write(t.Context(), "file", make([]byte, parts*partSize)))
		if data, err := a.files.read(t.Context(), "file"); err != nil || len(data) != parts*partSize {
			t.Errorf("read %d bytes, %v", len(data), err)
		}
	})
}

func TestS3RetriesThrottlingAndTimeouts(t *testing.T) {
	for code, test := range map[string]struct{ status, times int }{
		"RequestTimeout": {400, 2}, "IncompleteBody": {400, 2}, "OperationAborted": {409, 2},
		"408": {408, 2}, "499": {499, 2},
		// A store that throttles exists, so even its first request is retried for the full time.
		"Throttling": {400, 10}, "RequestThrottled": {403, 10}, "RequestLimitExceeded": {400, 10},
		"SlowDown": {503, 10},
	} {
		t.Run(code+"-"+strconv.Itoa(test.status), func(t *testing.T) {
			inSimulatedS3(t, func(t *testing.T, a *Archive, store *fakes3.Store) {
				var attempts atomic.Int64
				store.Intercept(func(w http.ResponseWriter, _ *http.Request) {
					if attempts.Add(1) <= int64(test.times) {
						fakes3.Reject(w, test.status, code)
					}
				})
				must(t, a.files.write(t.Context(), "file", []byte("records")))
			})
		})
	}
}

func TestS3FollowsRegionOfBucket(t *testing.T) {
	a, store := inS3(t)
	store.Intercept(func(w http.ResponseWriter, r *http.Request) {
		if !strings.Contains(r.Header.Get("Authorization"), "/eu-north-1/") {
			w.Header().Set("X-Amz-Bucket-Region", "eu-north-1")
			fakes3.Reject(w, http.StatusBadRequest, "AuthorizationHeaderMalformed")
		}
	})
	saved(t, a, b1, time.Now(), "abc")
	whole(t, a, b1, "abc")
}

func TestS3RejectsPrefixesThatLoseBackups(t *testing.T) {
	fakes3.New(t)
	for _, prefix := range []string{"a//b", "a/./b", "a/../b", "..", "a%2F%2Fb", `a\b`, "a/$HOST"} {
		a, err := Open("s3://" + fakes3.Bucket + "/" + prefix)
		must(t, err)
		if _, err := a.Begin(t.Context(), b1, time.Now()); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%s: %v", prefix, err)
		}
	}
	_, err := Open("s3://key:secret@" + fakes3.Bucket)
	if fault.KindOf(err) != fault.Invalid || strings.Contains(err.Error(), "secret") {
		t.Errorf("credentials in the location: %v", err)
	}
}

// Amazon stores keys literally, so earlier releases have left usable backups under such prefixes.
func TestS3KeepsOddPrefixThatHoldsBackups(t *testing.T) {
	fakes3.New(t)
	a, err := Open("s3://" + fakes3.Bucket + "/a//b")
	must(t, err)
	must(t, a.files.write(t.Context(), manifests+b1+".json", encode(&Manifest{Name: b1})))
	saved(t, a, b2, time.Now(), "abc")
	whole(t, a, "", "abc")
}

func TestS3KeepsPrefixesApart(t *testing.T) {
	fakes3.New(t)
	checkPrefixesAreDistinct(t, fakes3.Bucket)
}

func checkPrefixesAreDistinct(t *testing.T, bucket string) {
	prefixes := []string{"", "team", "team#1", "team#2", "team/1/", "a b", "a+b", "größe", "100%25", "a&b=c;d"}
	for _, prefix := range prefixes {
		a, err := Open("s3://" + bucket + "/" + prefix)
		must(t, err)
		if names, err := a.List(t.Context()); err != nil || len(names) != 0 {
			t.Errorf("the new prefix %q holds %q, %v", prefix, names, err)
		}
		saved(t, a, b1, time.Now(), "abc")
		whole(t, a, "", "abc")
	}
}
