package ports

import (
	"net"
	"strings"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// CheckLocalHost is the defence of a server on loopback against DNS rebinding, with which a web
// page makes a browser on this machine call the server under the page's own name. It returns an
// error unless a Host header has an IP address, localhost or the server's advertised host.
func CheckLocalHost(header, advertised string) *fault.Error {
	host, _, err := net.SplitHostPort(header)
	if err != nil {
		host = strings.Trim(header, "[]")
	}
	if host == "" || host == "localhost" || strings.EqualFold(host, advertised) || net.ParseIP(host) != nil {
		return nil
	}
	return fault.New(fault.Invalid, "the request is for the host %q, but this node accepts only local requests", host).
		WithRemedy("use localhost or an IP address in the URL; to use a reverse proxy, first enable access control " +
			"with `almanac access on`")
}
