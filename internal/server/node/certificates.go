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

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// encrypts reports whether the node uses TLS. Setting Certs always enables TLS. Listening on an
// address that other machines can reach also enables TLS, unless Insecure is set.
func (o *Options) encrypts() bool {
	return o.Certs != "" || !o.Insecure && !(ports.Local(o.Listen) && ports.Local(o.Peer) && ports.Local(o.HTTP))
}

// certs returns the directory with the node's certificates.
func (o *Options) certs() certs.Dir {
	return certs.Dir{Path: cmp.Or(o.Certs, datadir.Certs(o.DataDir)), Now: o.Now}
}

// certs returns the node's certificate directory, which checks certificates against n.times.
func (n *Node) certs() certs.Dir {
	dir := n.opts.certs()
	dir.Now = n.now
	dir.ClusterTimes = n.times
	return dir
}

// now returns the most likely current time for certificate checks.
func (n *Node) now() time.Time {
	now, _ := n.times()
	return now
}

// times returns the current time and the cluster's time. Both are the oracle's time, because the
// local clock may be wrong. But while the cluster is ahead of its clocks, the current time is their
// median (T6). Until the node has learned the oracle's time, both are the local clock.
func (n *Node) times() (now, cluster time.Time) {
	m := n.currentMember()
	if m == nil {
		now = n.opts.Now()
		return now, now
	}
	ms := cmp.Or(m.store.Timestamps().OracleTime(), m.clock.WallMS())
	cluster = time.UnixMilli(ms)
	if median, _ := m.store.MedianClock(); base.Leads(ms, median.LatestMS) {
		return time.UnixMilli(median.LatestMS), cluster
	}
	return cluster, cluster
}

// checkCerts returns an error if the node has no certificates, but needs ones issued by its
// cluster's CA.
func (o *Options) checkCerts() error {
	if !o.encrypts() || !o.certs().Empty() || o.Certs == "" && len(o.Join) == 0 {
		return nil
	}
	return noCerts(o.certs())
}

func noCerts(dir certs.Dir) error {
	return fault.New(fault.Invalid, "this node is reachable from other machines, but has no certificates in %s",
		dir.Path).
		WithRemedy("copy the cluster's ca.crt and ca.key there, or create them with `almanac cert ca`; or pass " +
			"--insecure if the whole network is trusted")
}

// encrypt enables TLS if the options require it. A single node without certificates first creates a
// CA and a client certificate for the user root. A node that has the CA's key issues its own
// certificate. It reissues that certificate before it expires, and whenever the node's
// addresses change.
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
	renewErr := n.renew(dir) // fatal only if the node has no valid certificate
	s, err := tlsconn.New(dir, n.opts.Insecure)
	if err != nil {
		return cmp.Or(renewErr, err)
	}
	n.reportCerts(renewErr)
	s.ChecksUsers = n.admin.AccessControlEnabled
	n.ports.EnableTLS(s)
	n.tls, n.dial = s, s.Dial
	return nil
}

// alone reports whether the node is, or is about to form, a single-node cluster.
func (n *Node) alone() bool {
	id := n.identity()
	return len(n.opts.Join) == 0 && (id == nil || !id.HasPeers())
}

// renew issues or renews the node's certificate as needed, if the node has the CA's key.
func (n *Node) renew(dir certs.Dir) error {
	if !dir.CanIssue() {
		return nil
	}
	return dir.EnsureNode(n.hosts()...)
}

// hosts returns the host names and IP addresses to put in the node's certificate. The list always
// includes the advertised addresses and the loopback addresses. If the node listens on all
// interfaces, it also includes every address of the machine.
func (n *Node) hosts() []string {
	hosts := []string{"localhost", "127.0.0.1", "::1"}
	for _, addr := range []string{n.Address(), n.PeerAddress(), n.HTTPAddress()} {
		host, _, _ := net.SplitHostPort(addr) // the addresses were validated at startup
		hosts = append(hosts, host)
	}
	for _, addr := range []string{n.opts.Listen, n.opts.Peer, n.opts.HTTP} {
		if host, _, _ := net.SplitHostPort(addr); host != "" && !net.ParseIP(host).IsUnspecified() {
			continue
		}
		own, _ := net.InterfaceAddrs() // on error, the hosts collected above are still usable
		for _, a := range own {
			if ip, ok := a.(*net.IPNet); ok && ip.IP.IsGlobalUnicast() {
				hosts = append(hosts, ip.IP.String())
			}
		}
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

// certCheckInterval is how often a node checks its certificate files for changes.
const certCheckInterval = 10 * time.Second

// watchCerts periodically reloads the certificate files and logs new warnings, until ctx is done.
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

// reloadCerts renews the node's certificate if necessary, and reloads the certificate files. It
// reloads them even if the renewal fails, so that the node stops trusting any CA that was removed
// from ca.crt.
func (n *Node) reloadCerts() {
	renewErr := n.renew(n.certs())
	n.reportCerts(renewErr, n.tls.Reload())
}

// reportCerts replaces the node's list of certificate problems with the given errors. The problems
// appear in the log and in `almanac cluster status`.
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
	problems = slices.Compact(problems) // renewal and reload report the same error if ca.crt is unreadable
	n.certProblems.Store(&problems)
}

// certExpiryWarning is how long before a certificate expires the node starts to warn about it.
const certExpiryWarning = 30 * 24 * time.Hour

// warnings returns messages for the administrator about the node's certificate and TLS settings.
func (n *Node) warnings(now time.Time) (list []string) {
	if n.tls == nil {
		return nil
	}
	if problems := n.certProblems.Load(); problems != nil {
		list = append(list, *problems...)
	}
	if n.tls.Expiry().Sub(now) <= certExpiryWarning {
		list = append(list, fmt.Sprintf(
			"the certificate of the node at %s, or its CA, expires on %s: give the node a new one with `almanac "+
				"cert node`",
			n.PeerAddress(), n.tls.Expiry().Format(time.DateOnly)))
	}
	if n.opts.Insecure {
		list = append(list, fmt.Sprintf("the node at %s also accepts unencrypted connections: once all nodes "+
			"and clients use TLS, restart it without --insecure",
			n.PeerAddress()))
	}
	return list
}

// certificateExpiry returns when the node's certificate expires, or the zero time if it has none.
func (n *Node) certificateExpiry() time.Time {
	if n.tls == nil {
		return time.Time{}
	}
	return n.tls.Expiry()
}

// Encrypts reports whether the node uses TLS.
func (n *Node) Encrypts() bool { return n.tls != nil }

// RootCerts returns the directory that holds root's client certificate, or "" if this node does not
// use TLS or does not have that certificate.
func (n *Node) RootCerts() string {
	path := filepath.Join(n.opts.certs().Path, certs.Root)
	if _, err := os.Stat(path); n.tls == nil || err != nil {
		return ""
	}
	return path
}
