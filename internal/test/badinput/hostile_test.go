//go:build e2e

package badinput

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// hostileGrowth is how many bytes the memory of a frugal node may grow in these tests.
const hostileGrowth = 80 << 20

var rssLine = regexp.MustCompile(`(?m)^process_resident_memory_bytes (\S+)$`)

// rss returns the resident memory that a node reports, in bytes.
func rss(t *testing.T, n *localcluster.Node) int64 {
	t.Helper()
	c := http.Client{Timeout: time.Minute}
	resp, err := c.Get("http://" + n.HTTP + "/metrics")
	if err != nil {
		t.Fatalf("the HTTP port does not serve others: %v", err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	m := rssLine.FindSubmatch(body)
	if err != nil || m == nil {
		t.Fatalf("metrics without resident memory: %v", err)
	}
	f, err := strconv.ParseFloat(string(m[1]), 64)
	if err != nil {
		t.Fatal(err)
	}
	return int64(f)
}

// meanwhile writes a key every 10 ms until check is called: seldom enough that the node's own
// memory hardly grows by it. check verifies that all puts were stored, that there was progress,
// and that the node does not hold on to much memory. Garbage has two minutes to go.
func meanwhile(t *testing.T, n *localcluster.Node) (check func()) {
	t.Helper()
	c := connect(t, client.Options{}, n.Address)
	before := rss(t, n)
	ctx, cancel := context.WithCancel(t.Context())
	var puts atomic.Int64
	var slowest time.Duration
	var work sync.WaitGroup
	work.Go(func() {
		for ctx.Err() == nil {
			began := time.Now()
			limited, done := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
			_, err := c.KV.Put(limited, []byte("meanwhile"), []byte("v"))
			done()
			if err != nil {
				t.Errorf("a put of another client: %v", err)
				return
			}
			slowest = max(slowest, time.Since(began))
			puts.Add(1)
			<-time.After(10 * time.Millisecond)
		}
	})
	t.Cleanup(func() { cancel(); work.Wait() })
	return func() {
		t.Helper()
		at := puts.Load()
		grew := rss(t, n) - before
		for deadline := time.Now().Add(2 * time.Minute); (puts.Load() < at+2 || grew > hostileGrowth) &&
			time.Now().Before(deadline) && !t.Failed(); {
			// A node returns memory only while it allocates little, and each scrape allocates.
			<-time.After(time.Second)
			grew = rss(t, n) - before
		}
		cancel()
		work.Wait()
		if puts.Load() < at+2 {
			t.Error("nobody else gets on")
		}
		if grew > hostileGrowth {
			t.Errorf("the node grew by %d MiB", grew>>20)
		}
		t.Logf("%d puts meanwhile, the slowest took %v; the node grew by %d MiB",
			puts.Load(), slowest.Round(time.Millisecond), grew>>20)
	}
}

// wantLogged checks that the log of a node contains a text.
func wantLogged(t *testing.T, n *localcluster.Node, text string) {
	t.Helper()
	if !strings.Contains(n.LogTail(1<<20), text) {
		t.Errorf("the node's log does not say %q", text)
	}
}

// several returns how many connections this process can open to each of three ports, at most
// 5,000. On systems with few outgoing ports it is much less.
func several(t *testing.T) int {
	t.Helper()
	if runtime.GOOS != "linux" {
		return 500
	}
	var files unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &files); err != nil {
		t.Fatal(err)
	}
	return int(min(5000, files.Max/4))
}

func TestIdleConnections(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := frugal(t)
	check := meanwhile(t, n)
	each := several(t)
	for _, address := range []string{n.Address, n.Peer, n.HTTP} {
		conns := make([]net.Conn, 0, each)
		for range each {
			c, err := net.DialTimeout("tcp", address, time.Minute)
			if err != nil {
				t.Fatalf("connection %d to %s: %v", len(conns), address, err)
			}
			conns = append(conns, c)
		}
		began := time.Now()
		for _, c := range conns {
			_ = c.SetReadDeadline(began.Add(2 * time.Minute))
			if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("%s keeps silent connections", address)
			}
			_ = c.Close()
		}
		t.Logf("%d connections to %s were closed %v after the last was made",
			each, address, time.Since(began).Round(time.Millisecond))
	}
	check()
	wantLogged(t, n, "were idle or exceeded the connection limit")
	unharmed(t, n, s)
}

// rawHTTP2 is a client that sends single frames of HTTP/2.
type rawHTTP2 struct {
	net.Conn
	*http2.Framer
	headers bytes.Buffer
	encoder *hpack.Encoder
}

func dialHTTP2(t *testing.T, address string) *rawHTTP2 {
	t.Helper()
	c, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	r := &rawHTTP2{Conn: c, Framer: http2.NewFramer(c, c)}
	r.encoder = hpack.NewEncoder(&r.headers)
	_ = c.SetDeadline(time.Now().Add(3 * time.Minute))
	if _, err := c.Write([]byte(http2.ClientPreface)); err != nil {
		t.Fatal(err)
	}
	if err := r.WriteSettings(); err != nil {
		t.Fatal(err)
	}
	return r
}

// begin opens a stream for a gRPC method, with additional header fields.
func (r *rawHTTP2) begin(id uint32, method string, more ...hpack.HeaderField) error {
	r.headers.Reset()
	for _, f := range append([]hpack.HeaderField{
		{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: "http"}, {Name: ":path", Value: method},
		{Name: ":authority", Value: "x"}, {Name: "content-type", Value: "application/grpc"},
		{Name: "te", Value: "trailers"},
	}, more...) {
		if err := r.encoder.WriteField(f); err != nil {
			return err
		}
	}
	block, first := r.headers.Bytes(), true
	for first || len(block) > 0 {
		part := block[:min(len(block), 16<<10)]
		block = block[len(part):]
		var err error
		if first {
			err = r.WriteHeaders(http2.HeadersFrameParam{
				StreamID: id, BlockFragment: part, EndHeaders: len(block) == 0,
			})
		} else {
			err = r.WriteContinuation(id, len(block) == 0, part)
		}
		if err != nil {
			return err
		}
		first = false
	}
	return nil
}

// A node rejects streams above its stream limit, and streams for which it has no memory.
func TestTooManyStreams(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := frugal(t)
	check := meanwhile(t, n)
	const streams = 20_000
	c := dialHTTP2(t, n.Address)
	refused := make(chan int, 1)
	go func() {
		ended := make(map[uint32]bool)
		defer func() { refused <- len(ended) }()
		for len(ended) < streams-1024 {
			f, err := c.ReadFrame()
			if err != nil {
				return
			}
			switch f := f.(type) {
			case *http2.RSTStreamFrame:
				ended[f.StreamID] = true
			case *http2.HeadersFrame:
				if f.StreamEnded() {
					ended[f.StreamID] = true
				}
			case *http2.GoAwayFrame:
				for id := f.LastStreamID + 2; id < 2*streams; id += 2 {
					ended[id] = true
				}
			}
		}
	}()
	for i := range uint32(streams) {
		if err := c.begin(2*i+1, almanacv1.Events_Subscribe_FullMethodName); err != nil {
			t.Logf("after %d streams: %v", i, err)
			break
		}
	}
	if got := <-refused; got < streams-1024 {
		t.Errorf("%d of %d streams were refused", got, streams)
	}
	check()
	unharmed(t, n, s)
}

// A node rejects headers above 64 KiB, or above 16 KiB on the HTTP port.
func TestHugeHeaders(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := frugal(t)
	check := meanwhile(t, n)
	for _, address := range []string{n.Address, n.Peer} {
		for _, field := range []hpack.HeaderField{
			{Name: "x", Value: strings.Repeat("y", 4<<20)}, {Name: strings.Repeat("x", 1<<20), Value: "y"},
		} {
			c := dialHTTP2(t, address)
			// returns when the node reads no more
			go func() { _ = c.begin(1, almanacv1.KV_Put_FullMethodName, field) }()
			for refused := false; !refused; {
				f, err := c.ReadFrame()
				switch f := f.(type) {
				case *http2.RSTStreamFrame, *http2.GoAwayFrame:
					refused = true
				case *http2.HeadersFrame:
					refused = f.StreamEnded()
				}
				if errors.Is(err, os.ErrDeadlineExceeded) {
					t.Errorf("%s takes headers of %d bytes", address, len(field.Name)+len(field.Value))
				}
				refused = refused || err != nil
			}
			_ = c.Conn.Close()
		}
	}
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+n.HTTP+"/healthz", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("X", strings.Repeat("y", 1<<20))
	resp, err := http.DefaultClient.Do(req)
	if err == nil {
		resp.Body.Close()
		if resp.StatusCode != http.StatusRequestHeaderFieldsTooLarge {
			t.Errorf("headers of 1 MiB on the HTTP port: %s", resp.Status)
		}
	}
	check()
	unharmed(t, n, s)
}

// A node rejects a message above its receive limit without reading it, and the error names the
// limit. A smaller message can still exceed a limit that a flag sets.
func TestMessageAboveTheLimit(t *testing.T) {
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := frugal(t)
	check := meanwhile(t, n)
	conn, err := grpc.NewClient(n.Address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for _, method := range []string{
		almanacv1.KV_Put_FullMethodName, almanacv1.KV_Stream_FullMethodName, almanacv1.Events_Publish_FullMethodName,
	} {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		err := call(ctx, conn, method, make([]byte, 33<<20))
		cancel()
		if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "33554432") {
			t.Errorf("%s: %v", method, err)
		}
	}
	check()
	unharmed(t, n, s)
}
