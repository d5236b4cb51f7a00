package transport

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// defaultPort is used for an endpoint without a port.
const defaultPort = "7400"

// parseEndpoint returns the host:port address of an endpoint. An endpoint is HOST or HOST:PORT,
// with an optional http:// or https:// prefix and an optional trailing slash.
func parseEndpoint(endpoint string) (string, *rpcerr.Error) {
	bad := func(problem string) (string, *rpcerr.Error) {
		return "", &rpcerr.Error{
			Reason:  rpcerr.ReasonInvalid,
			Message: fmt.Sprintf("endpoint %q %s", endpoint, problem),
			Remedy:  "write it as host:port, for example " + DefaultEndpoint,
		}
	}
	rest := strings.TrimSpace(endpoint)
	if scheme, after, ok := strings.Cut(rest, "://"); ok {
		switch strings.ToLower(scheme) {
		case "http", "https":
			rest = after
		default:
			return bad("has a scheme other than http or https")
		}
	}
	rest = strings.TrimSuffix(rest, "/")
	if i := strings.IndexFunc(rest, func(r rune) bool {
		return r <= ' ' || strings.ContainsRune("/?#@,;", r)
	}); i >= 0 {
		return bad(fmt.Sprintf("contains %q, which is not valid in a host or port", rest[i:i+1]))
	}
	host, port, err := net.SplitHostPort(rest)
	if err != nil { // there is no port, or this is an IPv6 address
		host, port = rest, defaultPort
		if strings.HasPrefix(rest, "[") && strings.HasSuffix(rest, "]") {
			host = rest[1 : len(rest)-1]
		}
	}
	if strings.ContainsAny(host, "[]:") {
		if _, err := netip.ParseAddr(host); err != nil {
			return bad("is not a valid address")
		}
	}
	if host == "" && rest == "" {
		return bad("is empty")
	}
	if n, err := strconv.Atoi(port); err != nil || n < 1 || n > 65535 {
		return bad(fmt.Sprintf("has the port %q, but a port must be between 1 and 65535", port))
	}
	return net.JoinHostPort(host, port), nil
}

// encrypted reports whether an endpoint requires TLS.
func encrypted(endpoint string) bool {
	return strings.HasPrefix(strings.ToLower(strings.TrimSpace(endpoint)), "https://")
}

// remedyCerts is the advice in the error for a client that needs TLS but has no certificates.
const remedyCerts = "specify a certificate directory with --certs, or with Options.Certs in a program"

// local reports whether an address is on this machine.
func local(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && ip.IsLoopback()
}

// dialResult is the result of the last attempt to connect to a server.
type dialResult struct {
	err        error
	afterReset bool // the previous attempt failed with a connection reset
}

// dial connects to a server and records the result for later error messages.
func (s *Server) dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := connect(ctx, address)
	if err != nil || s.certs == "" { // with TLS, a success is recorded later, by ClientHandshake
		s.lastDial.Store(&dialResult{err: err})
	}
	if err != nil {
		s.http.Store(0)
	}
	return conn, err
}

// connect opens a TCP connection to an address.
func connect(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

// unreachable returns the error for a server that the client cannot connect to. If the port is
// open, unreachable sends an HTTP probe to find out what listens there, so that the error is more
// specific.
func (s *Server) unreachable(ctx context.Context) *rpcerr.Error {
	e := rpcerr.MarkNotSent(&rpcerr.Error{
		Reason:  rpcerr.ReasonUnavailable,
		Message: "cannot connect to a node at " + s.address,
		Remedy:  rpcerr.RemedyUnreachable,
	})
	d := s.lastDial.Load()
	switch {
	case d == nil: // no dial was recorded, because DialOptions replaced the client's dialer
	case d.err != nil && explainTLS(e, d, s):
	case d.err != nil:
		e.Message += ": " + dialReason(d.err)
		rpcerr.Wrap(d.err, e)
	default:
		if s.http.Load() == 0 {
			s.http.Store(int32(s.speaksHTTP(ctx)))
		}
		switch s.http.Load() {
		case 0:
			e.Message += ": the port is open, but does not speak the Almanac client protocol"
		case http.StatusUpgradeRequired:
			// The node says that it requires TLS. If the client already uses TLS, its settings are
			// not the problem. The node must have been restarting when the connection failed.
			if s.certs != "" {
				break
			}
			e.Reason = rpcerr.ReasonInvalid
			e.Message = s.address + " accepts only encrypted connections"
			e.Remedy = remedyCerts
		default:
			if !s.worked.Load() { // Otherwise a proxy is restarting, or has no node.
				explainHTTPPort(e, s.address)
			}
		}
	}
	return e
}

// explainHTTPPort rewrites e to report that the address appears to be the HTTP port of a node.
func explainHTTPPort(e *rpcerr.Error, address string) {
	e.Reason = rpcerr.ReasonInvalid
	e.Message = address + " speaks HTTP/1.1, so it may be the HTTP port of a node"
	e.Remedy = "use the node's client address, which --listen sets: port " + defaultPort + " by default"
}

// dialReason returns the innermost cause of a dial error, without the context that gRPC and package
// net add to it.
func dialReason(err error) string {
	var name *net.DNSError
	var call *os.SyscallError
	var timeout net.Error
	switch {
	case errors.As(err, &name):
		return name.Err
	case errors.As(err, &call):
		return call.Err.Error()
	case errors.As(err, &timeout) && timeout.Timeout():
		return "connection timed out"
	}
	return err.Error()
}

// speaksHTTP probes whether the server's address answers HTTP/1. It returns the status code of the
// response, or 0 if there is no response.
func (s *Server) speaksHTTP(ctx context.Context) int {
	const timeout = 500 * time.Millisecond
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := connect(ctx, s.address)
	if err != nil {
		return 0
	}
	defer func() { _ = conn.Close() }()
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()
	if _, err := fmt.Fprintf(conn, "HEAD / HTTP/1.1\r\nHost: %s\r\nConnection: close\r\n\r\n", s.address); err != nil {
		return 0
	}
	const head = 16 << 10
	response, err := http.ReadResponse(bufio.NewReader(io.LimitReader(conn, head)),
		&http.Request{Method: http.MethodHead})
	if err != nil {
		return 0
	}
	_ = response.Body.Close() // the response to HEAD has no body
	return response.StatusCode
}
