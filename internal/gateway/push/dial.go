package push

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"code.dny.dev/ssrf"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Network decides which addresses a node may push to, and connects to them. It prevents server-side
// request forgery: a user who may set a URL must not thereby reach the node's private network.
type Network struct {
	// Allow lists the networks that may be reached although they are private, or by plain HTTP.
	Allow []netip.Prefix
	// Resolve and Dial replace the system's resolver and dialer in tests.
	Resolve func(ctx context.Context, host string) ([]netip.Addr, error)
	Dial    func(ctx context.Context, to netip.AddrPort) (net.Conn, error)
}

// Loopback lists the loopback networks.
var Loopback = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8"), netip.MustParsePrefix("::1/128")}

// ParseNetwork parses one entry of Network.Allow: a CIDR block or a single address.
func ParseNetwork(text string) (netip.Prefix, error) {
	if addr, err := netip.ParseAddr(text); err == nil && addr.Zone() == "" {
		return addr.Unmap().Prefix(addr.Unmap().BitLen())
	}
	p, err := netip.ParsePrefix(text)
	return p.Masked(), err
}

// publicOnly rejects every address that is not globally routable.
var publicOnly = ssrf.New()

const allowRemedy = "use a public https:// URL, or start every node with --push-allow and the target's network, " +
	"such as --push-allow 10.0.0.0/8"

// check returns an error unless the node may connect to an address. `plain` is set for plain HTTP.
func (n *Network) check(addr netip.Addr, plain bool) *fault.Error {
	switch addr = addr.Unmap(); {
	case slices.ContainsFunc(n.Allow, func(p netip.Prefix) bool { return p.Contains(addr) }):
		return nil
	case publicOnly.SafeAddr(addr) != nil:
		return fault.New(fault.Invalid, "%s is not a public address, and is not in --push-allow", addr).
			WithRemedy(allowRemedy)
	case plain:
		return fault.New(fault.Invalid, "plain HTTP to %s is not allowed, because the address is not in --push-allow",
			addr).WithRemedy(allowRemedy)
	}
	return nil
}

// CheckURL validates a URL, and rejects it if this node could never connect to it. It does not
// resolve host names: their addresses can change at any time, so only the check in each dial is
// reliable.
func (n *Network) CheckURL(text string) error {
	u, err := ParseURL(text)
	if err != nil {
		return err
	}
	host, plain := u.Hostname(), u.Scheme == "http"
	if strings.EqualFold(host, "localhost") && n.check(netip.IPv6Loopback(), plain) != nil {
		host = "127.0.0.1"
	}
	if addr, err := netip.ParseAddr(host); err == nil {
		if f := n.check(addr, plain); f != nil {
			return f
		}
	} else if plain && len(n.Allow) == 0 {
		return fault.New(fault.Invalid, "plain HTTP is not allowed, because this node has no --push-allow").
			WithRemedy(allowRemedy)
	}
	return nil
}

// connectTimeout limits a whole dial, including the lookup and the attempts at all addresses.
const connectTimeout = 8 * time.Second

// dialer returns the dial function of an HTTP transport. The function resolves the host once, and
// connects only to the literal addresses that it has checked. A DNS server that changes its
// response between the check and the connection (DNS rebinding) therefore gains nothing.
func (n *Network) dialer(plain bool) func(ctx context.Context, _, address string) (net.Conn, error) {
	return func(ctx context.Context, _, address string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, connectTimeout)
		defer cancel()
		targets, err := n.allowedAddresses(ctx, address, plain)
		for i, to := range targets {
			// Leave time for the other addresses, in case this one drops all packets.
			deadline, _ := ctx.Deadline()
			attempt, cancel := context.WithTimeout(ctx, time.Until(deadline)/time.Duration(min(len(targets)-i, 3)))
			conn, failed := n.dial(attempt, to)
			if cancel(); failed == nil {
				return conn, nil
			}
			err = cmp.Or(err, failed)
		}
		return nil, err
	}
}

// allowedAddresses resolves host:port, and returns either at least one allowed address or an error.
func (n *Network) allowedAddresses(ctx context.Context, address string, plain bool) ([]netip.AddrPort, error) {
	host, service, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	port, err := net.DefaultResolver.LookupPort(ctx, "tcp", service)
	if err != nil {
		return nil, err
	}
	addrs, err := n.resolve(ctx, host)
	var allowed []netip.AddrPort
	for _, addr := range addrs {
		if f := n.check(addr, plain); f != nil {
			err = f
		} else {
			allowed = append(allowed, netip.AddrPortFrom(addr.Unmap(), uint16(port)))
		}
	}
	if len(allowed) == 0 {
		return nil, cmp.Or(err, fmt.Errorf("%s has no address", host))
	}
	return allowed, nil
}

func (n *Network) resolve(ctx context.Context, host string) ([]netip.Addr, error) {
	if addr, err := netip.ParseAddr(host); err == nil {
		return []netip.Addr{addr}, nil
	}
	if n.Resolve != nil {
		return n.Resolve(ctx, host)
	}
	return net.DefaultResolver.LookupNetIP(ctx, "ip", host)
}

func (n *Network) dial(ctx context.Context, to netip.AddrPort) (net.Conn, error) {
	if n.Dial != nil {
		return n.Dial(ctx, to)
	}
	return new(net.Dialer).DialContext(ctx, "tcp", to.String())
}
