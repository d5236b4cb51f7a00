package admin

import (
	"context"
	"net"
	"net/http"

	"google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/disk/certs"
)

// withPeer gives requests the address of their connection as gRPC does. The address knows what the
// client has proved.
func withPeer(ctx context.Context, c net.Conn) context.Context {
	return peer.NewContext(ctx, &peer.Peer{Addr: c.RemoteAddr()})
}

// encrypted is the address of a connection to a node that has certificates.
type encrypted interface {
	Encrypted() bool
	CommonName() string // of the client's certificate
}

// requireUserCertificate tells clients that have not proved who they are only about the node's health, if the
// connection is encrypted. Once access is on, each request is judged by itself, and may bring
// another proof.
func (s *Server) requireUserCertificate(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if p, ok := peer.FromContext(r.Context()); ok && !s.Judges() && r.URL.Path != "/healthz" &&
			r.URL.Path != "/readyz" {
			if c, ok := p.Addr.(encrypted); ok && c.Encrypted() &&
				(c.CommonName() == "" || c.CommonName() == certs.Node) {
				writeText(w, http.StatusUnauthorized,
					"show the certificate of a user: curl --cacert ca.crt --cert tls.crt --key tls.key")
				return
			}
		}
		next.ServeHTTP(w, r)
	})
}
