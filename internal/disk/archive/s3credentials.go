package archive

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"regexp"
	"time"

	"github.com/minio/minio-go/v7/pkg/credentials"
)

const (
	// expiryMargin is how long old keys must still be valid to be used after a failed renewal.
	expiryMargin = 10 * time.Second
	// credentialProcessTimeout leaves time for a program that asks the user to log in.
	credentialProcessTimeout = 5 * time.Minute
)

// providers returns the sources of S3 credentials, in order of precedence. It includes the cloud's
// instance metadata service only if `machine` is true. Users opt in to that by adding
// ?credentials=machine to the location.
func (c s3Config) providers(machine bool) []credentials.Provider {
	if machine {
		return []credentials.Provider{&credentials.IAM{Client: &http.Client{Timeout: 5 * time.Second}}}
	}
	if c.credentialProcess != "" {
		return []credentials.Provider{&credentials.EnvAWS{}, &credentialProcess{command: c.credentialProcess}}
	}
	return []credentials.Provider{&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}}
}

// credentialsError means that a request was not sent, because there are no keys to sign it with.
type credentialsError struct{ error }

// credentialChain takes the keys from the first source that has some. The library's own chain drops
// the errors of its sources, and lets the request go out unsigned. The library serializes calls.
type credentialChain struct {
	sources []credentials.Provider
	current credentials.Provider // the source of `keys`; nil if the last renewal failed
	keys    credentials.Value
	retry   credentials.Expiry // when to repeat a failed renewal
}

// RetrieveWithCredContext implements credentials.Provider.
func (c *credentialChain) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	failure := errors.New("no access key is set")
	for _, source := range c.sources {
		keys, err := source.RetrieveWithCredContext(cc)
		if err == nil && keys.AccessKeyID != "" && keys.SecretAccessKey != "" {
			c.current, c.keys = source, keys
			return keys, nil
		}
		failure = cmp.Or(err, failure)
	}
	c.current = nil
	// Renewals start well before the keys expire, so the old keys can bridge an outage.
	var usable credentials.Expiry
	usable.SetExpiration(c.keys.Expiration, expiryMargin)
	if !usable.IsExpired() {
		c.retry.SetExpiration(c.keys.Expiration, credentials.DefaultExpiryWindow)
		return c.keys, nil
	}
	return credentials.Value{}, credentialsError{failure}
}

// Retrieve implements credentials.Provider.
func (c *credentialChain) Retrieve() (credentials.Value, error) {
	return c.RetrieveWithCredContext(nil)
}

// IsExpired implements credentials.Provider.
func (c *credentialChain) IsExpired() bool {
	if c.current == nil {
		return c.retry.IsExpired()
	}
	return c.current.IsExpired()
}

// credentialProcess runs a profile's credential_process. The library would reject a command without
// arguments, and does not understand quotes.
type credentialProcess struct {
	credentials.Expiry
	command string
}

// RetrieveWithCredContext implements credentials.Provider.
func (p *credentialProcess) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	ctx := context.Background()
	if cc != nil && cc.Context != nil {
		ctx = cc.Context
	}
	ctx, cancel := context.WithTimeout(ctx, credentialProcessTimeout)
	defer cancel()
	args := splitCommand(p.command)
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.WaitDelay = time.Second // The program may leave an agent behind, which keeps its output open.
	// The errors omit the arguments and the output, which may contain secrets.
	output, err := cmd.Output()
	if err != nil && !errors.Is(err, exec.ErrWaitDelay) {
		return credentials.Value{}, fmt.Errorf("the credential_process %s failed: %w", args[0], err)
	}
	keys, err := parseProcessKeys(output)
	if err != nil {
		return credentials.Value{}, fmt.Errorf("the credential_process %s did not print keys as JSON", args[0])
	}
	p.SetExpiration(keys.Expiration, credentials.DefaultExpiryWindow)
	return keys, nil
}

// Retrieve implements credentials.Provider.
func (p *credentialProcess) Retrieve() (credentials.Value, error) {
	return p.RetrieveWithCredContext(nil)
}

// parseProcessKeys decodes the output of a credential_process.
func parseProcessKeys(output []byte) (keys credentials.Value, err error) {
	err = json.Unmarshal(output, &keys) // The fields have the names that AWS uses.
	keys.SignerType = credentials.SignatureV4
	return keys, err
}

var (
	quotedText  = regexp.MustCompile(`"([^"]*)"|'([^']*)'|\\([ "'])`)
	commandWord = regexp.MustCompile(`(?:` + quotedText.String() + `|\S)+`)
)

// splitCommand splits a command at unquoted spaces. A backslash escapes only a space or a quote, so
// that Windows paths work.
func splitCommand(command string) []string {
	// The INI parser removes the quotes around a path that has no arguments.
	if _, err := exec.LookPath(command); err == nil {
		return []string{command}
	}
	words := commandWord.FindAllString(command, -1)
	for i := range words {
		words[i] = quotedText.ReplaceAllString(words[i], "$1$2$3")
	}
	return words
}
