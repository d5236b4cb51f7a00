//go:build e2e

package clients

import (
	"bytes"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// link is a proxy that loses nothing, but whose node or speed can change.
type link struct {
	node           atomic.Pointer[string]
	bytesPerSecond atomic.Int64 // of responses; 0 means no limit
	carriesJobs    atomic.Bool
}

// useLinks makes the driver reach each node through a link.
func (r *run) useLinks() (links []*link) {
	for i, node := range r.Nodes {
		l := new(link)
		l.node.Store(&node)
		if r.usesGRPC() {
			r.Endpoints[i] = l.tunnel(r.t)
		} else {
			r.Endpoints[i] = l.proxy(r.t)
		}
		links = append(links, l)
	}
	return links
}

func (l *link) proxy(t *testing.T) string {
	server := httptest.NewServer(&httputil.ReverseProxy{
		Rewrite: func(request *httputil.ProxyRequest) {
			request.SetURL(&url.URL{Scheme: "http", Host: *l.node.Load()})
			if strings.Contains(request.In.URL.Path, "/Receive") {
				l.carriesJobs.Store(true)
			}
		},
		ModifyResponse: func(response *http.Response) error {
			response.Body = slowBody{response.Body, l}
			return nil
		},
		FlushInterval: -1,
		ErrorLog:      log.New(io.Discard, "", 0),
	})
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

func (l *link) tunnel(t *testing.T) string {
	return tunnel{
		node: func() string { return *l.node.Load() },
		inspect: func(node string, chunk []byte, toClient bool) error {
			if node != *l.node.Load() {
				return errAbandon // An isolated node could not tell the leaders that its client has left.
			}
			if !toClient {
				return nil
			}
			if bytes.Contains(chunk, []byte("job-")) {
				l.carriesJobs.Store(true)
			}
			l.throttle(len(chunk))
			return nil
		},
	}.start(t)
}

// throttle waits for as long as n bytes of a response take.
func (l *link) throttle(n int) {
	if rate := l.bytesPerSecond.Load(); rate > 0 {
		<-time.After(time.Duration(n) * time.Second / time.Duration(rate))
	}
}

type slowBody struct {
	io.ReadCloser
	link *link
}

func (b slowBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	b.link.throttle(n)
	return n, err
}

// A job takes longer to arrive than an attempt of a poll may last, while another job runs.
func slowLinkLosesNothing(t *testing.T, c *proctest.Cluster) {
	const rate, seconds = 100_000, 9
	runs := newRuns(t, c, time.Minute)
	for _, r := range runs {
		for _, l := range r.useLinks() {
			l.bytesPerSecond.Store(rate)
		}
		r.publishJobs(1, 12*time.Second)
		r.start("work")
	}
	for _, r := range runs {
		r.awaitLines("start", 1)
		r.jobs = append(r.jobs, "large")
		payload := append([]byte("1"), bytes.Repeat([]byte(" "), rate*seconds)...)
		_, err := r.client.Events.Publish(r.context(), r.Name, client.NewEvent{MessageID: "large", Payload: payload})
		r.must(err)
	}
	for _, r := range runs {
		r.awaitAcks()
		r.stop()
		checkEachRanOnce(r)
	}
}

// A worker's node loses its peers. The worker must keep its job, and get the next one elsewhere.
// Cutting links needs root, so the last node of another cluster takes that node's place.
func isolatedNodeLosesNothing(t *testing.T, c *proctest.Cluster, isolated *localcluster.Node) {
	const deadline = 15 * time.Second
	runs := newRuns(t, c, deadline)
	links := map[*run][]*link{}
	for _, r := range runs {
		links[r] = r.useLinks()
		r.publishJobs(1, deadline+3*time.Second)
		r.start("work")
	}
	for _, r := range runs {
		r.awaitLines("start", 1)
		i := slices.IndexFunc(links[r], func(l *link) bool { return l.carriesJobs.Load() })
		links[r][i].node.Store(new(r.addressOf(isolated)))
	}
	<-time.After(2 * time.Second) // The polls that began earlier end.
	for _, r := range runs {
		r.publishJobs(1, 0)
	}
	for _, r := range runs {
		r.awaitAcks()
		r.stop()
		checkEachRanOnce(r)
	}
}

// isolatedNode returns a node whose peers are dead.
func isolatedNode(t *testing.T) *localcluster.Node {
	c := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: 3})
	c.Form()
	for _, n := range c.Nodes[1:] {
		c.Kill(n, "to isolate the first node")
	}
	return c.Nodes[0]
}
