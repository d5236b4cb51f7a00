package node

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// encrypts says whether the node encrypts its connections: if its operator gives it certificates,
// and if other machines reach it. With Insecure alone it does not.
func (o *Options) encrypts() bool {
	return o.Certs != "" || !o.Insecure && !(ports.Local(o.Listen) && ports.Local(o.Peer) && ports.Local(o.HTTP))
}

// certs returns the directory with the node's certificates.
func (o *Options) certs() certs.Dir {
	return certs.Dir{Path: cmp.Or(o.Certs, datadir.Certs(o.DataDir)), Now: o.Now}
}

// certs is that of the node's options, which goes by the node's time.
func (n *Node) certs() certs.Dir {
	dir := n.opts.certs()
	dir.Now = n.now
	return dir
}

// now returns the oracle's time once the node knows it. The clock of this machine may be wrong.
func (n *Node) now() time.Time {
	n.mu.Lock()
	m := n.member
	n.mu.Unlock()
	if m != nil {
		if ms := m.store.Timestamps().OracleTime(); ms != 0 {
			return time.UnixMilli(ms)
		}
	}
	return n.opts.Now()
}

// checkCerts refuses a node that needs certificates of its cluster and has none.
func (o *Options) checkCerts() error {
	if !o.encrypts() || !o.certs().Empty() || o.Certs == "" && len(o.Join) == 0 {
		return nil
	}
	return noCerts(o.certs())
}

func noCerts(dir certs.Dir) error {
	return fault.New(fault.Invalid, "other machines reach this node, and it has no certificates in %s", dir.Path).
		WithRemedy("copy ca.crt and ca.key of the cluster there, or make them with `almanac cert ca`; or pass " +
			"--insecure if everything that reaches the node is trusted")
}

// encrypt makes the node's connections encrypted, if they should be. A node alone makes a CA for
// its cluster, and a certificate for root. Where the CA's key is, a node makes its own certificate,
// and a new one in time and when its addresses change.
func (n *Node) encrypt() error {
	n.dial = transport.Dial
	if !n.opts.encrypts() {
		return nil
	}
	dir := n.certs()
	if dir.Empty() {
		if !n.alone() {
			return noCerts(dir)
		}
		if err := dir.NewAuthority(); err != nil {
			return err
		}
		if err := dir.NewUser(filepath.Join(dir.Path, certs.Root), certs.Root); err != nil {
			return err
		}
	}
	renewErr := n.renew(dir) // it only prevents the start if the node has no valid certificate
	s, err := tlsconn.New(dir, n.opts.Insecure)
	if err != nil {
		return cmp.Or(renewErr, err)
	}
	n.reportCerts(renewErr)
	s.ChecksUsers = n.admin.Judges
	n.ports.EnableTLS(s)
	n.tls, n.dial = s, s.Dial
	return nil
}

// alone says whether the node is, or will be, a cluster of its own.
func (n *Node) alone() bool {
	id := n.self.Identity()
	return len(n.opts.Join) == 0 && (id == nil || len(id.Bootstrap.Nodes) == 1 && len(id.Known) <= 1)
}

// renew sees that the node has a certificate, if it has the key of the CA.
func (n *Node) renew(dir certs.Dir) error {
	if !dir.CanIssue() {
		return nil
	}
	return dir.KeepNode(n.hosts()...)
}

// hosts returns the names and addresses by which others reach the node: those that it tells them,
// this machine for itself, and all addresses of the machine if the node listens there.
func (n *Node) hosts() []string {
	hosts := []string{"localhost", "127.0.0.1", "::1"}
	for _, addr := range []string{n.Address(), n.PeerAddress(), n.HTTPAddress()} {
		host, _, _ := net.SplitHostPort(addr) // they were checked
		hosts = append(hosts, host)
	}
	for _, addr := range []string{n.opts.Listen, n.opts.Peer, n.opts.HTTP} {
		if host, _, _ := net.SplitHostPort(addr); host != "" && !net.ParseIP(host).IsUnspecified() {
			continue
		}
		own, _ := net.InterfaceAddrs() // without them, the names above still work
		for _, a := range own {
			if ip, ok := a.(*net.IPNet); ok && ip.IP.IsGlobalUnicast() {
				hosts = append(hosts, ip.IP.String())
			}
		}
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

// certCheckInterval is how often a node looks at the files with its certificates.
const certCheckInterval = 10 * time.Second

// watchCerts has the node go by what its operator changes about certificates, until ctx ends.
func (n *Node) watchCerts(ctx context.Context) {
	var warned []string
	every(ctx, certCheckInterval, func() {
		n.reloadCerts()
		warnings := n.warnings(n.now())
		for _, w := range warnings {
			if !slices.Contains(warned, w) {
				n.opts.Logger.Warn(w)
			}
		}
		warned = warnings
	})
}

// reloadCerts renews the node's certificate if necessary, and applies the files. It applies them
// even if the renewal fails, because ca.crt may have revoked a CA.
func (n *Node) reloadCerts() {
	renewErr := n.renew(n.certs())
	n.reportCerts(renewErr, n.tls.Reload())
}

// reportCerts replaces the problems with certificate files that the log and cluster status report.
func (n *Node) reportCerts(errs ...error) {
	var problems []string
	for _, err := range errs {
		if err == nil {
			continue
		}
		text := fmt.Sprintf("the node at %s has a problem with its certificate files: %v", n.PeerAddress(), err)
		if remedy := fault.As(err).Remedy; remedy != "" {
			text += "; " + remedy
		}
		problems = append(problems, text)
	}
	problems = slices.Compact(problems) // an unreadable ca.crt fails both steps
	n.certProblems.Store(&problems)
}

// certExpiryWarning is how long before its end a certificate is a problem that people hear of.
const certExpiryWarning = 30 * 24 * time.Hour

// warnings says what is to be done about the node's certificate and encryption.
func (n *Node) warnings(now time.Time) (list []string) {
	if n.tls == nil {
		return nil
	}
	if problems := n.certProblems.Load(); problems != nil {
		list = append(list, *problems...)
	}
	if n.tls.Expiry().Sub(now) <= certExpiryWarning {
		list = append(list, fmt.Sprintf(
			"the certificate of the node at %s, or its CA, expires on %s: give the node a new one with almanac "+
				"cert node",
			n.PeerAddress(), n.tls.Expiry().Format(time.DateOnly)))
	}
	if n.opts.Insecure {
		list = append(list, fmt.Sprintf("the node at %s also takes connections without encryption: once all nodes "+
			"and clients encrypt, start it without --insecure",
			n.PeerAddress()))
	}
	return list
}

// certificateExpiry returns when the node's certificate ends; the zero time if it has none.
func (n *Node) certificateExpiry() time.Time {
	if n.tls == nil {
		return time.Time{}
	}
	return n.tls.Expiry()
}

// Encrypts says whether the node's connections are encrypted.
func (n *Node) Encrypts() bool { return n.tls != nil }

// RootCerts returns the directory with the certificate of root, if this node encrypts and has it.
func (n *Node) RootCerts() string {
	path := filepath.Join(n.opts.certs().Path, certs.Root)
	if _, err := os.Stat(path); n.tls == nil || err != nil {
		return ""
	}
	return path
}
