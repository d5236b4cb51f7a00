package main

import (
	"cmp"
	"crypto/x509"
	"path/filepath"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/certs"
)

func newCertCommand(a *cli.App) *cobra.Command {
	cert := &cobra.Command{
		Use:   "cert",
		Short: "Make certificates for nodes and users",
		Long: `Make certificates for nodes and users. They go to files named as Kubernetes names them: ca.crt, tls.crt and tls.key.
--certs names the directory with the CA, ./certs by default. Keep its ca.key secret: with it, anybody can be any node or user.`,
		Example: "almanac cert ca\nalmanac cert node db-1.example 10.0.0.1\nalmanac cert user root",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	dir := func() certs.Dir { return certs.Dir{Path: cmp.Or(a.Certs, "certs"), Now: time.Now} }
	cert.AddCommand(
		&cobra.Command{
			Use: "ca", Short: "Make a CA for a cluster", Example: "almanac cert ca --certs certs", Args: cli.CheckArgs,
			RunE: func(*cobra.Command, []string) error {
				d := dir()
				if err := d.NewAuthority(); err != nil {
					return err
				}
				return showCerts(a, filepath.Join(d.Path, "ca.crt"))
			},
		},
		&cobra.Command{
			Use: "node HOST...", Short: "Make a certificate for a node, in a directory named as its first host",
			Long: `Make a certificate for a node, in a directory below --certs that is named as the node's first host. Name all hosts and
addresses by which clients and other nodes reach the node. A node that has ca.key makes its own.`,
			Example: "almanac cert node db-1.example 10.0.0.1", Args: atLeastOneArg("HOST"),
			RunE: func(_ *cobra.Command, hosts []string) error {
				d := dir()
				to := filepath.Join(d.Path, hosts[0])
				if err := d.NewNode(to, hosts...); err != nil {
					return err
				}
				return showCerts(a, filepath.Join(to, "tls.crt"))
			},
		},
		&cobra.Command{
			Use:     "user NAME",
			Short:   "Make a certificate for a user, in a directory named as the user",
			Example: "almanac cert user root",
			Args:    cli.CheckArgs,
			RunE: func(_ *cobra.Command, args []string) error {
				d := dir()
				to := filepath.Join(d.Path, args[0])
				if err := d.NewUser(to, args[0]); err != nil {
					return err
				}
				return showCerts(a, filepath.Join(to, "tls.crt"))
			},
		},
		&cobra.Command{
			Use:     "show FILE...",
			Short:   "Show whose certificates are in files, and when they end",
			Example: "almanac cert show certs/root/tls.crt",
			Args:    atLeastOneArg("FILE"),
			RunE:    func(_ *cobra.Command, files []string) error { return showCerts(a, files...) },
		},
	)
	return cert
}

// atLeastOneArg checks that a command gets one argument or more.
func atLeastOneArg(name string) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		if len(args) == 0 || slices.Contains(args, "") {
			return cli.Usagef("argument %s is missing", name)
		}
		return nil
	}
}

func showCerts(a *cli.App, files ...string) error {
	var records []*cli.Record
	for _, file := range files {
		list, err := certs.Read(file)
		if err != nil {
			return err
		}
		for _, c := range list {
			ends := c.NotAfter.UnixMilli()
			records = append(records, (&cli.Record{}).Str("file", file).Str("subject", c.Subject.CommonName).
				Texts("names", subjectAltNames(c), " ").Num("not_after_ms", ends).As("ends", cli.ClockText(ends, time.Local)))
		}
	}
	return a.List(records)
}

// subjectAltNames returns the hosts and addresses for which a certificate counts.
func subjectAltNames(c *x509.Certificate) []string {
	list := append([]string{}, c.DNSNames...)
	for _, ip := range c.IPAddresses {
		list = append(list, ip.String())
	}
	return list
}
