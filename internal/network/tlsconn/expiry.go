package tlsconn

import (
	"crypto/x509"
	"slices"
	"time"
)

// expiry returns the time at which all of the verified certificate chains will have expired. It
// returns the zero time if there is no chain.
func expiry(chains [][]*x509.Certificate) (last time.Time) {
	for _, chain := range chains {
		first := slices.MinFunc(chain, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) })
		if first.NotAfter.After(last) {
			last = first.NotAfter
		}
	}
	return last
}

// expiredAt reports whether the other end's certificate has expired at the cluster's time, and is
// not valid at the current time either.
func (c *Conn) expiredAt(now, cluster time.Time) bool {
	if c.expires.IsZero() || !cluster.After(c.expires) {
		return false
	}
	return now.After(c.expires) || now.Before(c.chains[0][0].NotBefore)
}

// CloseExpired closes every connection whose peer certificate has expired. This makes the client
// reconnect and present its renewed certificate. Merely rejecting the client's calls would not have
// that effect.
func (s *Layer) CloseExpired() {
	now, cluster := s.dir.Times()
	var expired []*Conn
	s.mu.Lock()
	for c := range s.open {
		if c.expiredAt(now, cluster) {
			expired = append(expired, c)
		}
	}
	s.mu.Unlock()
	for _, c := range expired {
		c.reject()
	}
}
