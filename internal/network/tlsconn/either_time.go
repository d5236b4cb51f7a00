package tlsconn

import (
	"crypto/tls"
	"crypto/x509"
	"time"
)

// verifyAtEitherTime takes over the verification of the other end's certificate while the cluster
// is ahead of its clocks, because crypto/tls accepts only one time. It leaves a configuration
// unchanged otherwise, since crypto/tls sends more specific alerts. Call it last.
func (s *Layer) verifyAtEitherTime(config *tls.Config, c *Conn) {
	if now, cluster := s.dir.Times(); !cluster.After(now) || config.InsecureSkipVerify {
		return
	}
	opts := x509.VerifyOptions{Roots: config.ClientCAs, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	switch config.ClientAuth {
	case tls.RequireAndVerifyClientCert:
		config.ClientAuth = tls.RequireAnyClientCert
	case tls.VerifyClientCertIfGiven:
		config.ClientAuth = tls.RequestClientCert
	default: // This end is the client.
		config.InsecureSkipVerify = true
		opts = x509.VerifyOptions{Roots: config.RootCAs, DNSName: config.ServerName}
	}
	checkName := config.VerifyConnection
	config.VerifyConnection = func(state tls.ConnectionState) (err error) {
		if len(state.PeerCertificates) > 0 {
			c.chains, err = s.verify(state.PeerCertificates, opts)
		}
		if err != nil {
			return err
		}
		return checkName(state)
	}
}

func (s *Layer) verify(chain []*x509.Certificate, opts x509.VerifyOptions) (paths [][]*x509.Certificate, _ error) {
	opts.Intermediates = x509.NewCertPool()
	for _, intermediate := range chain[1:] {
		opts.Intermediates.AddCert(intermediate)
	}
	err := s.dir.AtEitherTime(func(at time.Time) (err error) {
		opts.CurrentTime = at
		paths, err = chain[0].Verify(opts)
		return err
	})
	return paths, err
}
