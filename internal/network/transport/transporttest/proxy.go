package transporttest

import (
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"testing"

	"github.com/almanacdb/almanac/internal/network/transport"
)

// RunProxied tests that a transport protocol works through an HTTP proxy. It also tests that a link
// logs the HTTP status when the proxy responds with an error page.
func RunProxied(t *testing.T, c transport.Carrier) {
	t.Run("Proxy", func(t *testing.T) {
		checkLeaks(t)
		testProxy(t, NewPeers(t, c))
	})
	t.Run("ErrorPage", func(t *testing.T) {
		checkLeaks(t)
		testErrorPage(t, NewPeers(t, c))
	})
}

// proxy starts an HTTP/1.1 and HTTP/2 server that receives the connections meant for the named
// node. The server runs until the test ends.
func (p *Peers) proxy(name string, h http.Handler) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		p.t.Fatal(err)
	}
	server := &http.Server{Handler: h, Protocols: protocols(true, true)}
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) }) // ends when the server closes
	p.t.Cleanup(func() {
		_ = server.Close()
		serving.Wait()
	})
	p.addresses[name] = l.Addr().String()
}

func protocols(one, two bool) *http.Protocols {
	p := new(http.Protocols)
	p.SetHTTP1(one)
	p.SetUnencryptedHTTP2(two)
	return p
}

func testProxy(t *testing.T, p *Peers) {
	b := p.start(2, nil)
	behind := &http.Transport{Protocols: protocols(p.carrier == transport.HTTP, p.carrier == transport.GRPC)}
	t.Cleanup(behind.CloseIdleConnections)
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: p.addresses[name(2)]})
	forward.Transport, forward.FlushInterval, forward.ErrorLog = behind, -1, log.New(io.Discard, "", 0)
	p.proxy(name(2), http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = http.NewResponseController(w).EnableFullDuplex() // HTTP/2 does not need this
		forward.ServeHTTP(w, r)
	}))
	a := p.start(1, nil)
	for i := range uint64(100) {
		a.Send(2, calls, call(i, strings.Repeat("x", int(i)<<10)))
		if got := await(t, b.inbox); got.msg.Call.ID != i || len(got.msg.Call.Body) != int(i)<<10 {
			t.Fatalf("got call %d, want %d", got.msg.Call.ID, i)
		}
	}
	a.stop() // stop the sender first: a proxy might keep its request open after the receiver stops
}

func testErrorPage(t *testing.T, p *Peers) {
	p.proxy(name(2), http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_ = http.NewResponseController(w).EnableFullDuplex()
		http.Error(w, "the backend is\ndown", http.StatusBadGateway)
	}))
	logged := new(logBuffer)
	a := p.start(1, func(o *transport.Options) { o.Logger = logged.logger() })
	a.Send(2, calls, call(1, ""))
	await(t, a.unreachable)
	a.stop()
	if !strings.Contains(logged.String(), "502") {
		t.Errorf("the log says:\n%s", logged)
	}
}
