package client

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
)

// defaultPort is the port of an endpoint that names none.
const defaultPort = "7400"

// parseEndpoint returns the address that an endpoint names. An endpoint is HOST or HOST:PORT,
// and may have http:// or https:// in front and a slash at the end.
func parseEndpoint(endpoint string) (string, *Error) {
	bad := func(problem string) (string, *Error) {
		return "", &Error{
			Reason:  ReasonInvalid,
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
			return bad("has a scheme that is not http")
		}
	}
	rest = strings.TrimSuffix(rest, "/")
	if i := strings.IndexFunc(rest, func(r rune) bool {
		return r <= ' ' || strings.ContainsRune("/?#@,;", r)
	}); i >= 0 {
		return bad(fmt.Sprintf("has %q in it, which no host or port has", rest[i:i+1]))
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
			return bad("is not an address")
		}
	}
	if host == "" && rest == "" {
		return bad("is empty")
	}
	if n, err := strconv.Atoi(port); err != nil || n < 1 || n > 65535 {
		return bad(fmt.Sprintf("has the port %q, not one of 1 to 65535", port))
	}
	return net.JoinHostPort(host, port), nil
}

// encrypted says whether an endpoint asks for TLS.
func encrypted(endpoint string) bool {
	return strings.HasPrefix(strings.ToLower(strings.TrimSpace(endpoint)), "https://")
}

// remedyCerts is for programs without certificates.
const remedyCerts = "name a directory with certificates: --certs, or Options.Certs in a program"

// local says whether an address is on this machine.
func local(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && ip.IsLoopback()
}

// dialResult is the result of the last attempt to connect to a server.
type dialResult struct {
	err        error
	afterReset bool // the attempt before was reset, too
}

// dial connects to a server and remembers why it failed.
func (s *server) dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := connect(ctx, address)
	if err != nil || s.certs == "" { // else the handshake has to succeed, too
		s.lastDial.Store(&dialResult{err: err})
	}
	if err != nil {
		s.http.Store(0)
	}
	return conn, err
}

// connect opens a connection to an address.
func connect(ctx context.Context, address string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, "tcp", address)
}

// unreachable returns the error for a server that the client cannot connect to. If another
// program listens there, it finds out which protocol that speaks.
func (s *server) unreachable(ctx context.Context) *Error {
	e := &Error{
		Reason:      ReasonUnavailable,
		Message:     "no node answers at " + s.address,
		Remedy:      RemedyUnreachable,
		notSent:     true,
		unreachable: true,
	}
	d := s.lastDial.Load()
	switch {
	case d == nil: // DialOptions replace our dialer
	case d.err != nil && e.explainTLS(d, s.address, s.certs):
	case d.err != nil:
		e.Message += ": " + dialReason(d.err)
		e.cause = d.err
	default:
		if s.http.Load() == 0 {
			s.http.Store(int32(s.speaksHTTP(ctx)))
		}
		switch s.http.Load() {
		case 0:
			e.Message += ": something listens there, and does not speak as a node does"
		case http.StatusUpgradeRequired:
			if s.certs != "" { // so does this client: the node has just come back
				break
			}
			e.Reason, e.notSent = ReasonInvalid, false
			e.Message = s.address + " takes only encrypted connections"
			e.Remedy = remedyCerts
		default:
			e.explainHTTPPort(s.address)
		}
	}
	return e
}

// explainHTTPPort says that an address is the HTTP port of a node.
func (e *Error) explainHTTPPort(address string) {
	e.Reason, e.notSent = ReasonInvalid, false
	e.Message = address + " speaks HTTP/1.1, as the HTTP port of a node does"
	e.Remedy = "name the client address of the node, the one in --listen: port " + defaultPort + " by default"
}

// dialReason returns the innermost reason, without the operations that gRPC and net wrap around
// it.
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
		return "no answer in time"
	}
	return err.Error()
}

// speaksHTTP returns the status with which an HTTP/1 server at the address answers; 0 if there is
// none.
func (s *server) speaksHTTP(ctx context.Context) int {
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
	_ = response.Body.Close() // it is empty
	return response.StatusCode
}
