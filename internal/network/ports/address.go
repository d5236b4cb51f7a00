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

// CheckAddress checks that the address that a flag gives has the form HOST:PORT. An
// address that other nodes are told must name both.
func CheckAddress(flag, addr string, advertised bool) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return fault.Wrap(fault.Invalid, err, "--%s %q", flag, addr).WithRemedy("write it as HOST:PORT")
	}
	n, err := strconv.ParseUint(port, 10, 16)
	switch {
	case err != nil:
		return fault.New(fault.Invalid, "--%s %q: %q is not a port",
			flag, addr, port).WithRemedy("use a number up to 65535")
	case advertised && (host == "" || n == 0):
		return fault.New(fault.Invalid, "--%s %q names no host or no port", flag, addr).
			WithRemedy("write HOST:PORT as the other nodes reach it")
	case strings.ContainsAny(host, " /\t\n"):
		return fault.New(fault.Invalid, "--%s %q: %q is not a host",
			flag, addr, host).WithRemedy("write it as HOST:PORT")
	}
	return nil
}

// Local says whether only this machine reaches an address.
func Local(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

// listen binds the address of a flag.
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
		WithRemedy("use an address of this machine, and a port that this user may open")
}

// advertisedAddress returns the address that others are told: the one that the operator asked for,
// else the host of the listening flag, as it was written, and the port that was bound. A
// node that listens on all of its addresses does not know which of them others use. If it
// joins other nodes, the operator must say; a lone node gives its machine's name.
func advertisedAddress(flag, configured, listening string, bound net.Addr, joins bool) (string, error) {
	if configured != "" {
		return configured, nil
	}
	host, _, err := net.SplitHostPort(listening)
	if err != nil {
		return "", err // listen has refused it
	}
	_, port, _ := net.SplitHostPort(bound.String())
	if host == "" || net.ParseIP(host).IsUnspecified() {
		if joins {
			return "", fault.New(fault.Invalid, "other nodes cannot reach this one at %s", listening).
				WithRemedy("say with --%s HOST:PORT how they do", flag)
		}
		if host, err = os.Hostname(); err != nil {
			host = "localhost"
		}
	}
	return net.JoinHostPort(host, port), nil
}
