package archive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"net/http"
	"os/exec"
	"slices"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/credentials/processcreds"
	"github.com/aws/aws-sdk-go-v2/credentials/stscreds"
	"github.com/aws/aws-sdk-go-v2/feature/ec2/imds"
	"github.com/aws/aws-sdk-go-v2/service/sts"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

const (
	// expiryMargin is how long old keys must still be valid to be used after a failed renewal.
	expiryMargin = 10 * time.Second
	// rereadInterval applies to keys without an expiry, which another program may rotate.
	rereadInterval = time.Minute
	// credentialProcessTimeout leaves time for a program that asks the user to log in.
	credentialProcessTimeout = 5 * time.Minute
)

var errNoKeys = errors.New("no access key is set")

// keySource fetches the keys that sign S3 requests.
type keySource func(*credentials.CredContext) (credentials.Value, error)

// keySource returns the source of the keys. It asks for those of the machine or pod only if
// `machine` is true. Users opt in to that by adding ?credentials=machine to the location.
func (c s3Config) keySource(machine bool) keySource {
	if machine {
		role := &credentials.IAM{Client: &http.Client{Timeout: 5 * time.Second}}
		return role.RetrieveWithCredContext
	}
	return func(cc *credentials.CredContext) (credentials.Value, error) {
		if c.env.Credentials.HasKeys() {
			return signingKeys(c.env.Credentials), nil
		}
		ctx := context.Background()
		if cc != nil && cc.Context != nil {
			ctx = cc.Context
		}
		keys, err := c.profileKeys(ctx)
		return signingKeys(keys), withoutProcessOutput(err)
	}
}

// profileKeys loads the profile again, and fetches its keys.
func (c s3Config) profileKeys(ctx context.Context) (aws.Credentials, error) {
	files, err := c.openFiles()
	if err != nil {
		return aws.Credentials{}, err
	}
	options := []func(*config.LoadOptions) error{
		config.WithSharedConfigFiles(files.config),
		config.WithSharedCredentialsFiles(files.credentials),
		// Without a name, the SDK would prefer the web identity of the pod to the profile.
		config.WithSharedConfigProfile(c.profileName()),
		// With defaults_mode = auto, loading alone would ask the metadata service.
		config.WithEC2IMDSClientEnableState(imds.ClientDisabled),
		config.WithDefaultRegion("us-east-1"), // STS needs a region to assume a role.
		config.WithAssumeRoleCredentialOptions(c.useBaseEndpoint),
		config.WithProcessCredentialOptions(func(o *processcreds.Options) { o.Timeout = credentialProcessTimeout }),
	}
	if c.caBundle != "" {
		bundle, err := c.readCABundle()
		if err != nil {
			files.close()
			return aws.Credentials{}, err
		}
		options = append(options, config.WithCustomCABundle(bytes.NewReader(bundle)))
	}
	loaded, err := config.LoadDefaultConfig(ctx, options...)
	files.close() // Fetching the keys may take minutes.
	if errors.As(err, new(config.SharedConfigProfileNotExistError)) {
		return aws.Credentials{}, errNoKeys
	}
	if err != nil {
		return aws.Credentials{}, err
	}
	if usesMachine(loaded.Credentials) {
		return aws.Credentials{}, errNoKeys
	}
	return loaded.Credentials.Retrieve(ctx)
}

// useBaseEndpoint sends the request for a role to the endpoint for all services, unless STS has one
// of its own. The SDK creates that client before it reads the setting, and would ask Amazon.
func (c s3Config) useBaseEndpoint(o *stscreds.AssumeRoleOptions) {
	client, ok := o.Client.(*sts.Client)
	if !ok || c.baseEndpoint == "" {
		return
	}
	options := client.Options()
	options.BaseEndpoint = cmp.Or(options.BaseEndpoint, &c.baseEndpoint)
	o.Client = sts.New(options)
}

// usesMachine reports whether a provider would ask the metadata service of the machine or the
// container. The SDK falls back to those if the profile has no other source.
func usesMachine(provider aws.CredentialsProvider) bool {
	described, ok := provider.(aws.CredentialProviderSource)
	if !ok {
		return true
	}
	sources := described.ProviderSources()
	return slices.Contains(sources, aws.CredentialSourceIMDS) || slices.Contains(sources, aws.CredentialSourceHTTP)
}

// withoutProcessOutput replaces the SDK's error for unusable output of a credential_process. That
// error quotes the output, which may contain secrets.
func withoutProcessOutput(err error) error {
	ranToEnd := !errors.As(err, new(*exec.ExitError)) && !errors.As(err, new(*exec.Error))
	if ranToEnd && errors.As(err, new(*processcreds.ProviderError)) {
		return errors.New(`the credential_process did not print keys as JSON with "Version": 1`)
	}
	return err
}

func signingKeys(keys aws.Credentials) credentials.Value {
	return credentials.Value{
		AccessKeyID: keys.AccessKeyID, SecretAccessKey: keys.SecretAccessKey, SessionToken: keys.SessionToken,
		Expiration: keys.Expires, SignerType: credentials.SignatureV4,
	}
}

// credentialsError means that a request was not sent, because there are no keys to sign it with.
type credentialsError struct{ error }

// renewingKeys renews keys well before they expire, so that the old ones can bridge an outage of
// their source. The S3 client serializes its calls.
type renewingKeys struct {
	credentials.Expiry // when to renew the keys
	source             keySource
	keys               credentials.Value
}

// RetrieveWithCredContext implements credentials.Provider.
func (r *renewingKeys) RetrieveWithCredContext(cc *credentials.CredContext) (credentials.Value, error) {
	keys, err := r.source(cc)
	if err == nil && (keys.AccessKeyID == "" || keys.SecretAccessKey == "") {
		err = errNoKeys // The S3 client would send the request unsigned.
	}
	if err == nil {
		r.keys = keys
	} else if time.Until(r.keys.Expiration) < expiryMargin {
		return credentials.Value{}, credentialsError{err}
	}
	renewBy := r.keys.Expiration
	if renewBy.IsZero() {
		renewBy = time.Now().Add(rereadInterval)
	}
	r.SetExpiration(renewBy, credentials.DefaultExpiryWindow)
	return r.keys, nil
}

// Retrieve implements credentials.Provider.
func (r *renewingKeys) Retrieve() (credentials.Value, error) { return r.RetrieveWithCredContext(nil) }
