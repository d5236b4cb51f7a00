package httpapi

import (
	"net/http"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
)

// loginPath is where browsers log in and out.
const loginPath = "/v1/login"

// sessionDuration is how long a browser stays logged in.
const sessionDuration = 8 * time.Hour

// login serves loginPath. POST exchanges a user name and password for a session cookie, and DELETE
// ends the session. The cookie is HttpOnly and SameSite=Strict, so scripts cannot read it and other
// sites cannot use it.
func (x *exchange) login() error {
	if err := x.allow(http.MethodPost, http.MethodDelete); err != nil {
		return err
	}
	c := http.Cookie{Name: auth.SessionCookie, Path: "/", HttpOnly: true, SameSite: http.SameSiteStrictMode, MaxAge: -1}
	c.Secure = overTLS(x.r)
	var err error
	if x.r.Method == http.MethodDelete {
		// Even if the nodes cannot end the session, the next user of this browser must not get it.
		http.SetCookie(x.w, &c)
		err = x.endSession()
	} else {
		err = x.startSession(&c)
	}
	if err != nil {
		return err
	}
	x.w.WriteHeader(http.StatusNoContent)
	return nil
}

func (x *exchange) startSession(c *http.Cookie) error {
	body, err := x.body()
	if err != nil {
		return err
	}
	if err := x.memory.AdmitJSON(body, nil); err != nil {
		return err
	}
	credentials := &almanacv1.LoginRequest{}
	if err := protojson.Unmarshal(body, credentials); err != nil {
		return invalidBody("login request", err).
			WithRemedy(`send {"user":"…","password":"…"}`)
	}
	credentials.LastsMs = sessionDuration.Milliseconds()
	reply, err := x.call(almanacv1.Access_Login_FullMethodName, credentials)
	if err != nil {
		return err
	}
	c.Value, c.MaxAge = reply.(*almanacv1.LoginResponse).GetToken(), int(sessionDuration.Seconds())
	http.SetCookie(x.w, c)
	return nil
}

// endSession revokes the request's login token. It succeeds if there is no valid token to revoke.
func (x *exchange) endSession() error {
	if auth.Token(x.r.Context()) == "" {
		return nil
	}
	reply, err := x.call(almanacv1.Access_Logout_FullMethodName, &almanacv1.LogoutRequest{})
	if status.Code(err) == codes.Unauthenticated {
		return nil
	}
	if err != nil {
		return err
	}
	if pending := reply.(*almanacv1.LogoutResponse).GetPending(); pending != "" {
		return fault.New(fault.Unavailable, "the session was ended, but %s", pending)
	}
	return nil
}

// overTLS reports whether the browser connects with TLS, either to this node or to a reverse proxy.
// It relies on request headers that a client could forge. That is harmless, because a forged header
// only marks the sender's own cookie as Secure.
func overTLS(r *http.Request) bool {
	if p, ok := peer.FromContext(r.Context()); ok {
		if c, ok := p.Addr.(interface{ Encrypted() bool }); ok && c.Encrypted() {
			return true
		}
	}
	// Each proxy appends its own element to a forwarding header. The first element therefore
	// describes the browser's connection.
	first := func(header string) string {
		element, _, _ := strings.Cut(r.Header.Get(header), ",")
		return strings.ToLower(strings.Trim(strings.ReplaceAll(element, `"`, ""), " "))
	}
	return strings.HasPrefix(first("Origin"), "https://") || first("X-Forwarded-Proto") == "https" ||
		strings.Contains(first("Forwarded"), "proto=https")
}
