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
		Short: "Create and inspect TLS certificates for nodes and users",
		Long: `Create and inspect TLS certificates for nodes and users. Nodes and clients use them to encrypt
connections and to authenticate each other (mutual TLS).

The files have the same names as in Kubernetes: ca.crt, tls.crt and tls.key.

For the commands that create certificates, --certs is the directory of the certificate authority
(CA). The default directory is ./certs. Keep the file ca.key in that directory secret, because
anyone who has it can issue a certificate for any node or user.`,
		Example: "almanac cert ca\nalmanac cert node db-1.example 10.0.0.1\nalmanac cert user root",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	dir := func() certs.Dir { return certs.Dir{Path: cmp.Or(a.Certs, "certs"), Now: time.Now} }
	cert.AddCommand(
		&cobra.Command{
			Use:   "ca",
			Short: "Create the certificate authority (CA) of a cluster",
			Long: `Create the certificate authority (CA) of a cluster. The command writes two files to the
directory given by --certs, which defaults to ./certs:
  ca.crt  the CA's certificate, which every node and client needs
  ca.key  the CA's private key, which signs certificates; keep it secret`,
			Example: "almanac cert ca --certs certs",
			Args:    cli.CheckArgs,
			RunE: func(*cobra.Command, []string) error {
				d := dir()
				if err := d.NewAuthority(); err != nil {
					return err
				}
				return showNewCert(a, filepath.Join(d.Path, "ca.crt"))
			},
		},
		&cobra.Command{
			Use: "node HOST...", Short: "Create a certificate for a node",
			Long: `Create a certificate for a node. As HOST arguments, list every host name and IP address that
clients and other nodes use to reach the node.

The certificate is signed by the certificate authority (CA) in the directory given by --certs,
which defaults to ./certs. The new files are written to a subdirectory named after the first
HOST, such as certs/db-1.example.

You do not need this command if you copy the CA's files ca.crt and ca.key to the node. The node
then issues its own certificate.`,
			Example: "almanac cert node db-1.example 10.0.0.1", Args: atLeastOneArg("HOST"),
			RunE: func(_ *cobra.Command, hosts []string) error {
				d := dir()
				to := filepath.Join(d.Path, hosts[0])
				if err := d.NewNode(to, hosts...); err != nil {
					return err
				}
				return showNewCert(a, filepath.Join(to, "tls.crt"))
			},
		},
		&cobra.Command{
			Use:   "user NAME",
			Short: "Create a client certificate for a user",
			Long: `Create a client certificate for the user NAME.

The certificate is signed by the certificate authority (CA) in the directory given by --certs,
which defaults to ./certs. The new files are written to a subdirectory named after the user,
such as certs/root.

To authenticate as the user, pass that subdirectory to other commands, as in --certs certs/root.`,
			Example: "almanac cert user root",
			Args:    cli.CheckArgs,
			RunE: func(_ *cobra.Command, args []string) error {
				d := dir()
				to := filepath.Join(d.Path, args[0])
				if err := d.NewUser(to, args[0]); err != nil {
					return err
				}
				return showNewCert(a, filepath.Join(to, "tls.crt"))
			},
		},
		&cobra.Command{
			Use:     "show FILE...",
			Short:   "Show the subject, host names and expiry time of certificates",
			Example: "almanac cert show certs/root/tls.crt",
			Args:    atLeastOneArg("FILE"),
			RunE:    func(_ *cobra.Command, files []string) error { return showCerts(a, files...) },
		},
	)
	return cert
}

// atLeastOneArg returns a validator that requires one or more arguments, none of them empty.
func atLeastOneArg(name string) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		if len(args) == 0 || slices.Contains(args, "") {
			return cli.Usagef("argument %s is missing", name)
		}
		return nil
	}
}

func showCerts(a *cli.App, files ...string) error {
	records, err := certRecords(files...)
	if err != nil {
		return err
	}
	return a.List(records)
}

// showNewCert prints the details of a certificate that has just been written to the given file.
func showNewCert(a *cli.App, file string) error {
	records, err := certRecords(file)
	if err != nil {
		return err
	}
	return a.Changed(records, "created certificate %s", file)
}

// certRecords returns one output record for each certificate in the files.
func certRecords(files ...string) ([]*cli.Record, error) {
	var records []*cli.Record
	for _, file := range files {
		list, err := certs.Read(file)
		if err != nil {
			return nil, err
		}
		for _, c := range list {
			ends := c.NotAfter.UnixMilli()
			records = append(records, (&cli.Record{}).Str("file", file).Str("subject", c.Subject.CommonName).
				Texts("names", subjectAltNames(c), " ").Num("not_after_ms", ends).
				As("ends", cli.ClockText(ends, time.Local)))
		}
	}
	return records, nil
}

// subjectAltNames returns the host names and IP addresses for which a certificate is valid.
func subjectAltNames(c *x509.Certificate) []string {
	list := append([]string{}, c.DNSNames...)
	for _, ip := range c.IPAddresses {
		list = append(list, ip.String())
	}
	return list
}
