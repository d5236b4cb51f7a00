package httpapi

import (
	"errors"
	"net/http"
	"strings"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/ports"
)

// checkOriginAndHost rejects cross-site requests and DNS rebinding attacks. A web page could use
// both techniques to make a browser on this machine call the API.
func (x *exchange) checkOriginAndHost() error {
	if err := x.checkOrigin(x.r.Method); err != nil || !x.opts.Local {
		return err
	}
	foreign := ports.CheckLocalHost(x.r.Host, x.opts.Host)
	switch {
	case foreign == nil:
		return nil
	case x.opts.Authenticates == nil || !x.opts.Authenticates():
		return httpError{http.StatusForbidden, foreign}
	case x.public || auth.Token(x.r.Context()) != "":
		// The Host header names another host, probably because the request came through a reverse
		// proxy. Accept the request, because it still has to authenticate. A web page that uses DNS
		// rebinding has no valid token.
		return nil
	}
	return fault.New(fault.Unauthenticated, "a request for the host %q requires a token", x.r.Host).
		WithRemedy("log in, or send the header Authorization: Bearer TOKEN")
}

// checkOrigin rejects a cross-site request, unless the given method is one that only reads.
func (x *exchange) checkOrigin(method string) error {
	// Reconstruct the request as the browser sent it, before any reverse proxy rewrote it. It is
	// safe to trust X-Forwarded-Host here, because a web page cannot set that header in a
	// cross-site request.
	public := *x.r
	public.Method = method
	if forwarded, _, _ := strings.Cut(x.r.Header.Get("X-Forwarded-Host"), ","); forwarded != "" {
		public.Host = strings.TrimSpace(forwarded)
	}
	if err := x.crossOrigin.Check(&public); err != nil {
		return errCrossSite(err)
	}
	return nil
}

// checkPollOrigin checks a poll like a write. Although it is a GET, it takes events and can create
// a group.
func (x *exchange) checkPollOrigin() error {
	// A browser names the origin of every write, but that of a GET only towards HTTPS and loopback.
	// Elsewhere it gives itself away by two headers that a page cannot remove. A page cannot add
	// credentials to a cross-site request either.
	h := x.r.Header
	isBrowser := strings.HasPrefix(h.Get("User-Agent"), "Mozilla/") && h["Accept-Language"] != nil
	hasToken := strings.HasPrefix(h.Get("Authorization"), "Bearer ")
	if isBrowser && !hasToken && h.Get("Sec-Fetch-Site") == "" && h.Get("Origin") == "" {
		return errCrossSite(errors.New("a browser polls without naming the page's origin"))
	}
	return x.checkOrigin(http.MethodPost)
}

func errCrossSite(cause error) error {
	return httpError{http.StatusForbidden,
		fault.Wrap(fault.Invalid, cause, "cross-site requests from web pages are not allowed").
			WithRemedy("call the API from a program, not from a web page; if you use a reverse proxy, make it " +
				"forward the Host header")}
}
