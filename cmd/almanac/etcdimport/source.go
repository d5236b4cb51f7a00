package etcdimport

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/textfile"
)

// sourceFlags specify how to connect to etcd.
type sourceFlags struct {
	endpoints          []string
	ca, cert, key      string
	user, passwordFile string
}

func (s *sourceFlags) register(f *pflag.FlagSet) {
	f.StringSliceVar(&s.endpoints, "from", nil, "client `URLs` of etcd, separated by commas (required)")
	f.StringVar(&s.ca, "from-cacert", "", "`file` with the CA certificate that verifies etcd")
	f.StringVar(&s.cert, "from-cert", "", "`file` with a client certificate for etcd")
	f.StringVar(&s.key, "from-key", "", "`file` with the key of that certificate")
	f.StringVar(&s.user, "from-user", "", "`name` of a user of etcd")
	f.StringVar(&s.passwordFile, "from-password-file", "",
		"`file` with that user's password, or - for stdin; without it, the command prompts")
}

func (s *sourceFlags) open(ctx context.Context, a *cli.App) (*cluster, error) {
	config := clientv3.Config{Username: s.user, Logger: zap.NewNop(), Context: ctx, MaxUnaryRetries: 2}
	for _, e := range s.endpoints {
		if e = strings.TrimSuffix(strings.TrimSpace(e), "/"); e != "" {
			config.Endpoints = append(config.Endpoints, e)
		}
	}
	switch {
	case len(config.Endpoints) == 0:
		return nil, cli.Usage(errors.New("--from is required"),
			"name etcd with --from, and the Almanac cluster with --endpoints")
	case strings.Contains(s.user, ":"):
		return nil, cli.Usage(errors.New("--from-user must be a name without a password"), "use --from-password-file")
	case s.user == "" && s.passwordFile != "":
		return nil, cli.Usagef("--from-password-file requires --from-user")
	}
	var err error
	if config.TLS, err = s.tlsConfig(a, config.Endpoints); err != nil {
		return nil, err
	}
	source := &cluster{
		name: "etcd at " + strings.Join(config.Endpoints, ","), isSource: true,
		id: new(atomic.Uint64), timeout: a.Timeout,
	}
	c, err := source.connect(ctx, config, func() (string, error) {
		return a.ReadPassword(ctx, s.passwordFile, "password of "+s.user+" in etcd")
	})
	if err != nil {
		return nil, err
	}
	source.kv, source.leases = clientv3.RetryKVClient(c), clientv3.RetryLeaseClient(c)
	source.close = func() { _ = c.Close() }
	return source, nil
}

// connect first connects without credentials, because a login would hide why etcd is unreachable.
func (c *cluster) connect(
	ctx context.Context, config clientv3.Config, password func() (string, error),
) (*clientv3.Client, error) {
	user := config.Username
	config.Username = ""
	conn, err := clientv3.New(config)
	if err != nil {
		return nil, cli.Usage(fmt.Errorf("--from: %w", err), "use URLs such as http://127.0.0.1:2379")
	}
	bounded, cancel := context.WithTimeout(ctx, min(c.timeout, connectTimeout))
	defer cancel()
	_, err = clientv3.RetryAuthClient(conn).AuthStatus(bounded, &pb.AuthStatusRequest{}, grpc.WaitForReady(false))
	if !isTemporary(err) && user == "" {
		return conn, nil
	}
	if _ = conn.Close(); isTemporary(err) {
		return nil, c.explain(ctx, err)
	}
	if config.Password, err = password(); err != nil {
		return nil, err
	}
	config.Username, config.DialTimeout = user, c.timeout
	conn, err = clientv3.New(config)
	return conn, c.explain(ctx, err)
}

const connectTimeout = 10 * time.Second

// tlsConfig returns nil if the connection is not encrypted.
func (s *sourceFlags) tlsConfig(a *cli.App, endpoints []string) (*tls.Config, error) {
	switch {
	case s.ca+s.cert+s.key == "":
		return nil, nil // for https URLs, etcd's client then uses the system's CAs
	case (s.cert == "") != (s.key == ""):
		return nil, cli.Usagef("--from-cert and --from-key must be used together")
	case slices.ContainsFunc(endpoints, isPlaintext):
		return nil, cli.Usage(errors.New("--from has an http:// URL, which would ignore the certificates"),
			"use https://")
	}
	var files [3][]byte
	for i, name := range [...]string{s.ca, s.cert, s.key} {
		b, err := a.Content("", name, "certificate or key")
		if err != nil {
			return nil, err
		}
		files[i], err = textfile.DecodePEM(b)
		if err != nil {
			return nil, cli.Usagef("%s: %v", name, err)
		}
	}
	c := &tls.Config{}
	if s.ca != "" {
		if c.RootCAs = x509.NewCertPool(); !c.RootCAs.AppendCertsFromPEM(files[0]) {
			return nil, cli.Usagef("--from-cacert: %s contains no certificate in PEM format", s.ca)
		}
	}
	if s.cert != "" {
		pair, err := tls.X509KeyPair(files[1], files[2])
		if err != nil {
			return nil, cli.Usagef("--from-cert and --from-key: %v", err)
		}
		c.Certificates = []tls.Certificate{pair}
	}
	return c, nil
}

func isPlaintext(endpoint string) bool {
	return strings.HasPrefix(strings.ToLower(endpoint), "http://")
}
