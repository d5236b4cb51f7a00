package client

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client/internal/transport"
)

func TestOpenRejectsBadEndpoints(t *testing.T) {
	for endpoint, why := range map[string]string{
		"": "is empty", "http://": "is empty", "https://a:1": "encryption", "ftp://a:1": "scheme",
		"unix:///a": "scheme",
		"a:0":       "port", "a:65536": "port", "a:x": "port", "a:": "port", "a:1:2": "not a valid address",
		"a:1/metrics": "'/'", "a b:1": "' '", "a:1,b:1": "','", "me@a:1": "'@'",
	} {
		_, err := Open(t.Context(), Options{Endpoints: []string{"b:1", endpoint}})
		wantReason(t, err, ReasonInvalid)
		why = strings.ReplaceAll(why, "'", `"`)
		if e := err.(*Error); !strings.Contains(e.Message, why) || e.Remedy == "" {
			t.Errorf("%q: %+v, want %q", endpoint, e, why)
		}
	}
}

// dialing returns a client that opens real connections and has a short connect timeout.
func dialing(t *testing.T, endpoints ...string) *Client {
	t.Helper()
	c, err := Open(t.Context(), Options{
		Endpoints: endpoints, ConnectFor: 50 * time.Millisecond,
		pause: func(int) time.Duration { return time.Millisecond },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

var closed atomic.Uint32 // number of calls of closedPort

// closedPort returns an address where nothing listens. Operating systems do not assign the lowest
// ports automatically.
func closedPort() string { return fmt.Sprint("127.0.0.1:", 1+closed.Add(1)%6) }

// listen returns a listener on this machine that accepts connections and sends nothing.
func listen(t *testing.T) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	return l
}

// each makes a call of each kind.
func each(t *testing.T, c *Client, check func(what string, err error)) {
	t.Helper()
	_, err := c.KV.Get(t.Context(), []byte("k"))
	check("get", err)
	_, err = c.KV.Put(t.Context(), []byte("k"), nil)
	check("put", err)
	_, err = c.Events.ListTopics(t.Context())
	check("list", err)
	_, err = c.Events.Publish(t.Context(), "t", NewEvent{})
	check("publish", err)
	_, err = c.Events.Publish(t.Context(), "t", NewEvent{Payload: make([]byte, transport.MaxStreamPublishBytes+1)})
	check("large publish", err)
	_, err = c.Events.Subscribe(t.Context(), SubscribeOptions{Topic: "t", Group: "g"})
	check("subscribe", err)
	_, err = c.Cluster.Init(t.Context())
	check("init", err)
}

// If nothing listens at an address, the call fails quickly with the client's own error message.
func TestConnectionRefusedIsReportedQuickly(t *testing.T) {
	address, other := closedPort(), closedPort()
	// once returns a client that looks at each address once, however long a slow machine takes for
	// that.
	once := func(endpoints ...string) *Client {
		c := dialing(t, endpoints...)
		c.pool.Options.ConnectFor, c.pool.Options.RetryFor = time.Hour, -1
		return c
	}
	each(t, once(address), func(what string, err error) {
		wantReason(t, err, ReasonUnavailable)
		if want := "cannot connect to a node at " + address + ": connection refused"; err.Error() != want ||
			err.(*Error).Remedy != RemedyUnreachable {
			t.Errorf("%s: %q, want %q", what, err, want)
		}
	})
	_, err := once(address, other).KV.Get(t.Context(), nil)
	for _, a := range []string{address, other} {
		if !strings.Contains(err.Error(), "cannot connect to a node at "+a+": connection refused") {
			t.Errorf("got %q, without %s", err, a)
		}
	}
}

// The client times out on a listener that sends nothing, like a frozen node.
func TestConnectTimesOutOnUnresponsiveListener(t *testing.T) {
	l := listen(t)
	each(t, dialing(t, l.Addr().String()), func(what string, err error) {
		wantReason(t, err, ReasonUnavailable)
		if want := "cannot connect to a node at " + l.Addr().String() + ": connection timed out"; err.Error() != want {
			t.Errorf("%s: %q, want %q", what, err, want)
		}
	})
}

// The client recognises an HTTP port at the first call. Such an endpoint is harmless if another
// endpoint works.
func TestHTTPPortIsRecognised(t *testing.T) {
	web := httptest.NewServer(http.NotFoundHandler())
	defer web.Close()
	address := web.Listener.Addr().String()
	c := dialing(t, web.URL)
	c.pool.Options.ConnectFor = time.Hour
	each(t, c, func(what string, err error) {
		wantReason(t, err, ReasonInvalid)
		if e := err.(*Error); e.Message != address+" speaks HTTP/1.1, so it may be the HTTP port of a node" ||
			!strings.Contains(e.Remedy, "client address") {
			t.Errorf("%s: %+v", what, e)
		}
	})
	c = dialing(t, address, closedPort())
	c.pool.Options.ConnectFor, c.pool.Options.RetryFor = time.Hour, -1 // a slow machine takes its time for the first look
	_, err := c.KV.Get(t.Context(), nil)
	wantReason(t, err, ReasonUnavailable) // the other one may come up
	if !strings.Contains(err.Error(), "HTTP/1.1") || !strings.Contains(err.Error(), "refused") {
		t.Errorf("got %v", err)
	}
}

// The client calls Options.Trying once while it cannot reach any node, and never if it can.
func TestTryingIsCalledOnce(t *testing.T) {
	t.Parallel()
	var told [][]string
	address := closedPort()
	c := must[*Client](t)(Open(t.Context(), Options{
		Endpoints: []string{address}, ConnectFor: 1500 * time.Millisecond, RetryFor: time.Minute,
		Trying: func(addresses []string) { told = append(told, addresses) },
		pause:  func(int) time.Duration { return time.Millisecond },
	}))
	defer c.Close()
	_, err := c.KV.Get(t.Context(), nil)
	wantReason(t, err, ReasonUnavailable)
	if len(told) != 1 || len(told[0]) != 1 || told[0][0] != address {
		t.Errorf("told %v", told)
	}
}
