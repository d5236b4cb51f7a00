package tlsconn

import (
	"crypto/x509"
	"slices"
	"time"
)

// expiry returns the time at which the last of the verified certificate chains expires, or the zero
// time if there is no chain.
func expiry(chains [][]*x509.Certificate) (last time.Time) {
	for _, chain := range chains {
		first := slices.MinFunc(chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
		if first.NotAfter.After(last) {
			last = first.NotAfter
		}
	}
	return last
}

// CloseExpired closes every connection whose other end presented a certificate that has now
// expired. Closing the connection, instead of rejecting its calls, makes the client reconnect, so
// that it can present a renewed certificate.
func (s *Layer) CloseExpired() {
	now := s.dir.Now()
	var expired []*Conn
	s.mu.Lock()
	for c := range s.open {
		if !c.expires.IsZero() && now.After(c.expires) {
			expired = append(expired, c)
		}
	}
	s.mu.Unlock()
	for _, c := range expired {
		_ = c.NetConn().Close()
	}
}
