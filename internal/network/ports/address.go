package ports

import (
	"errors"
	"net"
	"os"
	"strconv"
	"strings"
	"syscall"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// CheckAddress checks that the address in a flag has the form HOST:PORT. An address that is
// advertised to other nodes must have both a host and a non-zero port.
func CheckAddress(flag, addr string, advertised bool) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fault.Wrap(fault.Invalid, err, "invalid address in --%s %q",
			flag, addr).WithRemedy("write it as HOST:PORT")
	}
	n, err := strconv.ParseUint(port, 10, 16)
	switch {
	case err != nil:
		return fault.New(fault.Invalid, "--%s %q: %q is not a valid port number",
			flag, addr, port).WithRemedy("use a number up to 65535")
	case advertised && (host == "" || n == 0):
		return fault.New(fault.Invalid, "--%s %q must have a host and a non-zero port", flag, addr).
			WithRemedy("use the HOST:PORT at which the other nodes can reach this node")
	case strings.ContainsAny(host, " /\t\n"):
		return fault.New(fault.Invalid, "--%s %q: %q is not a valid host name",
			flag, addr, host).WithRemedy("write it as HOST:PORT")
	}
	return nil
}

// Local reports whether addr is a loopback address, which only this machine can reach.
func Local(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

// listen listens on the address that a command-line flag specifies.
func listen(flag, addr string) (*net.TCPListener, error) {
	if err := CheckAddress(flag, addr, false); err != nil {
		return nil, err
	}
	l, err := net.Listen("tcp", addr)
	switch {
	case err == nil:
		return l.(*net.TCPListener), nil
	case errors.Is(err, syscall.EADDRINUSE):
		return nil, fault.Wrap(fault.Unavailable, err, "--%s %s is in use", flag, addr).
			WithRemedy("stop the process that uses the port, or choose another with --%s", flag)
	}
	return nil, fault.Wrap(fault.Unavailable, err, "cannot listen on --%s %s", flag, addr).
		WithRemedy("use an address of this machine, and a port that the current user may open")
}

// advertisedAddress returns the address that the node advertises to others:
//   - If an address is configured, that address is used.
//   - Otherwise the address is the host from the listen flag, with the port that was actually
//     bound.
//   - A node that listens on all interfaces cannot know which of its addresses others use. A single
//     node then advertises its host name. A node that joins other nodes gets an error.
func advertisedAddress(flag, configured, listening string, bound net.Addr, joins bool) (string, error) {
	if configured != "" {
		return configured, nil
	}
	host, _, err := net.SplitHostPort(listening)
	if err != nil {
		return "", err // unreachable, because listen has validated the address
	}
	_, port, _ := net.SplitHostPort(bound.String())
	if host == "" || net.ParseIP(host).IsUnspecified() {
		if joins {
			return "", fault.New(fault.Invalid, "other nodes cannot reach this node at the wildcard address %s",
				listening).
				WithRemedy("set --%s HOST:PORT to an address that they can reach", flag)
		}
		if host, err = os.Hostname(); err != nil {
			host = "localhost"
		}
	}
	return net.JoinHostPort(host, port), nil
}
