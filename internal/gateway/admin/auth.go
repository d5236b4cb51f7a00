package admin

import (
	"context"
	"net"
	"net/http"
	"slices"

	"google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/network/ports"
)

// withPeer attaches the connection's remote address to the request context, as gRPC does. The
// address also carries the identity from the client's TLS certificate.
func withPeer(ctx context.Context, c net.Conn) context.Context {
	return peer.NewContext(ctx, &peer.Peer{Addr: c.RemoteAddr()})
}

// encrypted provides the TLS details of a connection. On a node that has TLS certificates, the
// remote address of each connection implements this interface.
type encrypted interface {
	Encrypted() bool
	CommonName() string // the common name in the client's certificate
}

// requireUserCertificate requires TLS clients to present a user certificate, except for the
// health checks. It does so only while access control is disabled. With access control
// enabled, each request is authorized individually, and can use other credentials.
func (s *Server) requireUserCertificate(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if p, ok := peer.FromContext(r.Context()); ok && !s.AccessControlEnabled() &&
			!slices.Contains(healthPaths, r.URL.Path) {
			if c, ok := p.Addr.(encrypted); ok && c.Encrypted() &&
				(c.CommonName() == "" || c.CommonName() == certs.Node) {
				reject(w, r, http.StatusUnauthorized,
					fault.New(fault.Unauthenticated, "a user certificate is required").
						WithRemedy("present one, as in curl --cacert ca.crt --cert tls.crt --key tls.key"))
				return
			}
		}
		next.ServeHTTP(w, r)
	})
}

// localPort is implemented by the remote addresses of package ports.
type localPort interface {
	LocalPort() (host string, local bool)
}

// checkHost rejects foreign host names on a loopback port, as the API does for its own paths. With
// access control, such a name may be that of a reverse proxy, and a web page has no credentials.
func (s *Server) checkHost(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := s.foreignHostError(r); err != nil {
			reject(w, r, http.StatusForbidden, err)
			return
		}
		next.ServeHTTP(w, r)
	})
}

func (s *Server) foreignHostError(r *http.Request) *fault.Error {
	awaitsAuthorizer := s.withheld.Load() && s.authorizer.Load() == nil
	p, connected := peer.FromContext(r.Context())
	if !connected || awaitsAuthorizer || s.AccessControlEnabled() {
		return nil
	}
	if c, ok := p.Addr.(localPort); ok {
		if host, local := c.LocalPort(); local {
			return ports.CheckLocalHost(r.Host, host)
		}
	}
	return nil
}
