package push

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// requestTimeout is how long the target has to respond, counted from when it is connected.
	requestTimeout = 10 * time.Second
	// bodyTimeout is how long the node reads a response body. The status alone decides the result.
	bodyTimeout = time.Second
	// maxResponseBytes is how much of a response body the node reads.
	maxResponseBytes = 1 << 10
)

// poster sends the HTTP requests of a node. It uses bare transports, which neither follow redirects
// nor read the proxy variables: both would bypass the address check.
type poster struct {
	plain, secure transports
	userAgent     string
}

// transports holds the transports for one URL scheme.
type transports struct {
	pooled *http.Transport
	fresh  *http.Transport // opens a new connection for each request
}

func newPoster(n *Network, version string) *poster {
	scheme := func(plain bool) transports {
		pooled := &http.Transport{
			DialContext: n.dialer(plain), TLSHandshakeTimeout: requestTimeout, DisableCompression: true,
			MaxIdleConns: 256, MaxIdleConnsPerHost: 4 * maxInFlight, IdleConnTimeout: 30 * time.Second,
			MaxResponseHeaderBytes: 64 << 10,
		}
		fresh := pooled.Clone()
		fresh.DisableKeepAlives = true
		return transports{pooled, fresh}
	}
	return &poster{plain: scheme(true), secure: scheme(false), userAgent: "Almanac/" + version}
}

func (p *poster) close() {
	p.plain.pooled.CloseIdleConnections()
	p.secure.pooled.CloseIdleConnections()
}

var errTimeout = fmt.Errorf("the target did not respond within %v", requestTimeout)

// post sends one request. If a pooled connection breaks, the target has probably closed it while it
// was idle, so post repeats the request on a new connection.
//
// Connecting can take seconds, in which the target may become outdated. post therefore calls
// `allowed` just before it writes the request, and returns noRequest if the result is false.
func (p *poster) post(ctx context.Context, to catalogue.Push, id string, body []byte, allowed func() bool) verdict {
	request, err := p.newRequest(ctx, to, id, body)
	if err != nil {
		return verdict{result: observe.PushUnavailable, cause: describe(err)}
	}
	via := p.secure
	if request.URL.Scheme == "http" {
		via = p.plain
	}
	v, stale := send(via.pooled, request, allowed)
	if stale {
		again := request.Clone(ctx)
		again.Body = io.NopCloser(bytes.NewReader(body))
		v, _ = send(via.fresh, again, allowed)
	}
	return v
}

// send makes one round trip. `stale` is set if the request met a broken connection from the pool.
func send(transport *http.Transport, request *http.Request, allowed func() bool) (v verdict, stale bool) {
	ctx, cancel := context.WithCancelCause(request.Context())
	defer cancel(nil)
	// The dialer and the TLS handshake have their own timeouts, so this timer restarts on
	// connection.
	timer := time.AfterFunc(connectTimeout+2*requestTimeout, func() { cancel(errTimeout) })
	defer timer.Stop()
	var connected, reused, withheld atomic.Bool
	response, err := transport.RoundTrip(request.WithContext(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GetConn: func(string) { connected.Store(false) },
		GotConn: func(c httptrace.GotConnInfo) {
			if timer.Stop(); !allowed() {
				withheld.Store(true)
				cancel(nil)
				_ = c.Conn.Close() // the transport would start to write despite the cancellation
			}
			connected.Store(true)
			reused.Store(c.Reused || c.WasIdle)
			timer.Reset(requestTimeout)
		},
	})))
	switch {
	case err != nil && withheld.Load():
		return verdict{result: noRequest}, false
	case err != nil && !connected.Load():
		return verdict{result: observe.PushUnavailable, cause: "cannot connect: " + describe(err)}, false
	case err != nil:
		return unanswered(err), reused.Load() && ctx.Err() == nil
	}
	defer response.Body.Close()
	timer.Reset(bodyTimeout)
	// After a 101 status, the body is the connection itself, which the context does not close.
	defer context.AfterFunc(ctx, func() { _ = response.Body.Close() })()
	text, _ := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes+1))
	return classify(response, text), false
}

func (p *poster) newRequest(ctx context.Context, to catalogue.Push, id string, body []byte) (*http.Request, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, to.URL, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	now := time.Now()
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("User-Agent", p.userAgent)
	request.Header.Set(standardwebhooks.HeaderWebhookID, id)
	request.Header.Set(standardwebhooks.HeaderWebhookTimestamp, strconv.FormatInt(now.Unix(), 10))
	if spans.Sampled(ctx) {
		request.Header.Set(spans.Header, spans.Format(trace.SpanContextFromContext(ctx)))
	}
	if to.Secret == "" {
		return request, nil
	}
	signer, err := standardwebhooks.NewWebhook(to.Secret)
	if err != nil {
		return nil, err
	}
	signature, err := signer.Sign(id, now, body)
	request.Header.Set(standardwebhooks.HeaderWebhookSignature, signature)
	return request, err
}

// describe returns the text of an error without the URL, which may contain a credential.
func describe(err error) string {
	if withURL, ok := errors.AsType[*url.Error](err); ok {
		err = withURL.Err
	}
	return truncate(err.Error())
}

func truncate(text string) string {
	return strings.ToValidUTF8(text[:min(len(text), timeline.MaxFailureError)], "")
}
