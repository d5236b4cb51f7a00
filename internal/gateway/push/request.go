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
	plain, secure *http.Transport
	userAgent     string
}

func newPoster(n *Network, version string) *poster {
	transport := func(plain bool) *http.Transport {
		return &http.Transport{
			DialContext: n.dialer(plain), TLSHandshakeTimeout: requestTimeout, DisableCompression: true,
			MaxIdleConns: 256, MaxIdleConnsPerHost: 4 * maxInFlight, IdleConnTimeout: 30 * time.Second,
			MaxResponseHeaderBytes: 64 << 10,
		}
	}
	return &poster{plain: transport(true), secure: transport(false), userAgent: "Almanac/" + version}
}

func (p *poster) close() {
	p.plain.CloseIdleConnections()
	p.secure.CloseIdleConnections()
}

var errTimeout = fmt.Errorf("the target did not respond within %v", requestTimeout)

// post sends one request. Unless the result is observe.PushAcked, it also returns the cause.
//
// Connecting can take seconds, in which the target may become outdated. post therefore calls
// `allowed` just before it writes the request, and returns noRequest if the result is false.
func (p *poster) post(
	ctx context.Context, to catalogue.Push, id string, body []byte, allowed func() bool,
) (result observe.PushResult, cause string) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// The dialer and the TLS handshake have their own timeouts, so this timer restarts on
	// connection.
	timer := time.AfterFunc(connectTimeout+2*requestTimeout, func() { cancel(errTimeout) })
	defer timer.Stop()
	var connected, withheld atomic.Bool
	request, err := p.newRequest(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GetConn: func(string) { connected.Store(false) },
		GotConn: func(c httptrace.GotConnInfo) {
			if timer.Stop(); !allowed() {
				withheld.Store(true)
				cancel(nil)
				_ = c.Conn.Close() // the transport would start to write despite the cancellation
			}
			connected.Store(true)
			timer.Reset(requestTimeout)
		},
	}), to, id, body)
	if err != nil {
		return observe.PushUnavailable, describe(err)
	}
	transport := p.secure
	if request.URL.Scheme == "http" {
		transport = p.plain
	}
	response, err := transport.RoundTrip(request)
	switch {
	case err != nil && withheld.Load():
		return noRequest, ""
	case err != nil && !connected.Load():
		return observe.PushUnavailable, "cannot connect: " + describe(err)
	case err != nil:
		return observe.PushFailed, describe(err)
	}
	defer response.Body.Close()
	timer.Reset(bodyTimeout)
	// After a 101 status, the body is the connection itself, which the context does not close.
	defer context.AfterFunc(ctx, func() { _ = response.Body.Close() })()
	text, _ := io.ReadAll(io.LimitReader(response.Body, maxResponseBytes+1))
	return classify(response.StatusCode, text)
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

func classify(status int, body []byte) (result observe.PushResult, cause string) {
	switch status {
	case http.StatusTooManyRequests, http.StatusBadGateway, http.StatusServiceUnavailable:
		// This text is shown to users who may see the cluster but not the topic, so it omits the
		// body.
		return observe.PushUnavailable, fmt.Sprintf("HTTP %d %s", status, http.StatusText(status))
	}
	if status/100 == 2 {
		return observe.PushAcked, ""
	}
	cause = fmt.Sprintf("HTTP %d", status)
	if body = bytes.TrimSpace(body); len(body) > 0 {
		cause += ": " + string(body)
	}
	return observe.PushFailed, truncate(cause)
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
