package push

import (
	"bytes"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/observe"
)

// verdict is what one attempt says about the event and the target.
type verdict struct {
	result observe.PushResult
	// cause says why the event was not acked. If the target is unavailable, users who may see the
	// cluster but not the topic can read it, so it must not quote the response.
	cause      string
	retryAfter time.Duration // how long the event must wait
	throttled  bool          // the target's Retry-After applies to all events
	rest       time.Duration // how long the sender must leave the request's slot unused
	took       time.Duration // how long the request lasted
}

// noRequest stands for the result of an attempt that ended without a verdict on the target.
const noRequest = observe.PushResults

// maxRetryAfter limits the wait that a target can ask for.
const maxRetryAfter = time.Hour

// classify returns the verdict on a response. `body` is the start of its body.
func classify(r *http.Response, body []byte) verdict {
	status := r.StatusCode
	if status/100 == 2 {
		return verdict{result: observe.PushAcked}
	}
	wait, asksForRetry := retryAfter(r.Header)
	if asksForRetry || reportsOutage(r) {
		return verdict{
			result: observe.PushUnavailable, retryAfter: wait, throttled: status == http.StatusTooManyRequests,
			cause: strings.TrimSpace(fmt.Sprintf("HTTP %d %s", status, http.StatusText(status))),
		}
	}
	cause := fmt.Sprintf("HTTP %d", status)
	if body = bytes.TrimSpace(body); len(body) > 0 {
		cause = truncate(cause + ": " + string(body))
	}
	return verdict{result: observe.PushFailed, cause: cause}
}

// statusClientClosed is the status with which some proxies report a request that they gave up.
const statusClientClosed = 499

// reportsOutage reports whether a service or its proxy sends such a response while it cannot work.
func reportsOutage(r *http.Response) bool {
	switch r.StatusCode {
	case http.StatusFound, http.StatusSeeOther, http.StatusTemporaryRedirect, // to a maintenance page
		http.StatusMethodNotAllowed, // by a static maintenance page
		http.StatusNotFound,         // the proxy has dropped the route with its last backend
		http.StatusRequestTimeout, http.StatusMisdirectedRequest, http.StatusTooEarly, statusClientClosed,
		http.StatusTooManyRequests:
		return true
	}
	// Applications report their own errors with 500, and vendors have invented many higher codes.
	// With any status, a proxy may declare in Proxy-Status (RFC 9209) that it has met an error.
	return r.StatusCode > http.StatusInternalServerError ||
		strings.Contains(strings.Join(r.Header.Values("Proxy-Status"), ","), "error=")
}

// unanswered returns the verdict on a request that got a connection, but no valid response. A TCP
// proxy does that while its service is down. The error may quote what the target has sent.
func unanswered(err error) verdict {
	if errors.Is(err, errTimeout) {
		return verdict{result: observe.PushUnavailable, cause: errTimeout.Error()}
	}
	return verdict{result: observe.PushUnavailable, cause: "the connection ended without a valid response"}
}

// retryAfter returns the wait that a response asks for, and whether it has a valid Retry-After.
func retryAfter(h http.Header) (time.Duration, bool) {
	text := h.Get("Retry-After")
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil || errors.Is(err, strconv.ErrRange) {
		return min(time.Duration(seconds)*time.Second, maxRetryAfter), true
	}
	until, err := http.ParseTime(text)
	if err != nil {
		return 0, false
	}
	// The date refers to the target's clock, which may differ from ours.
	now, err := http.ParseTime(h.Get("Date"))
	if err != nil {
		now = time.Now()
	}
	return min(max(until.Sub(now), 0), maxRetryAfter), true
}
