package archive

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/url"
	"os"

	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/minio/minio-go/v7"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/textfile"
)

// s3Config specifies how to reach an S3 server.
type s3Config struct {
	endpoint *url.URL
	region   string // empty if the S3 client must discover the region
	// baseEndpoint is the endpoint that is configured for all services, or empty.
	baseEndpoint string
	caBundle     string // a file with additional CA certificates, or empty
	env          config.EnvConfig
}

// loadS3Config resolves each setting as the AWS CLI does: the environment overrides the profile.
func loadS3Config(ctx context.Context) (c s3Config, err error) {
	c.env, err = config.NewEnvConfig()
	if err != nil {
		return c, fault.Wrap(fault.Invalid, err, "an AWS variable is not valid").WithRemedy("correct or unset it")
	}
	profile, err := c.loadProfile(ctx)
	if err != nil {
		return c, err
	}
	c.region = cmp.Or(c.env.Region, profile.Region)
	c.caBundle = cmp.Or(c.env.CustomCABundle, profile.CustomCABundle)

	// These lookups cannot fail.
	fromEnv, _, _ := c.env.GetServiceBaseEndpoint(ctx, "S3")
	fromProfile, _, _ := profile.GetServiceBaseEndpoint(ctx, "S3")
	ignored, _, _ := config.GetIgnoreConfiguredEndpoints(ctx, []any{c.env, profile})
	endpoint := cmp.Or(fromEnv, c.env.BaseEndpoint, fromProfile, profile.BaseEndpoint)
	if !ignored {
		c.baseEndpoint = cmp.Or(c.env.BaseEndpoint, profile.BaseEndpoint)
	}
	if endpoint == "" || ignored {
		endpoint = "https://s3.amazonaws.com"
	}
	c.endpoint, err = url.Parse(endpoint)
	if err != nil || c.endpoint.Host == "" || (c.endpoint.Scheme != "http" && c.endpoint.Scheme != "https") {
		return c, fault.New(fault.Invalid, "%q is not a valid S3 endpoint", endpoint).
			WithRemedy(
				"set AWS_ENDPOINT_URL, or the profile's endpoint_url, to a URL such as https://storage.example.com")
	}
	return c, nil
}

func (c s3Config) profileName() string {
	return cmp.Or(c.env.SharedConfigProfile, config.DefaultSharedConfigProfile)
}

// loadProfile returns the selected AWS profile. Only the default profile may be missing. Otherwise
// a typo in the name would send the backup to the default endpoint, Amazon S3.
func (c s3Config) loadProfile(ctx context.Context) (config.SharedConfig, error) {
	files, err := c.openFiles()
	if err != nil {
		return config.SharedConfig{}, err
	}
	defer files.close()
	profile, err := config.LoadSharedConfigProfile(ctx, c.profileName(), func(o *config.LoadSharedConfigOptions) {
		o.ConfigFiles = files.config
		o.CredentialsFiles = files.credentials
	})
	_, missing := err.(config.SharedConfigProfileNotExistError) // A wrapped one concerns a source_profile.
	switch {
	case missing && c.profileName() != config.DefaultSharedConfigProfile:
		return profile, fault.New(fault.Invalid, "the AWS profile %q does not exist", c.profileName()).
			WithRemedy("set AWS_PROFILE to a profile in ~/.aws/config or ~/.aws/credentials, or unset it and " +
				"AWS_DEFAULT_PROFILE")
	case err != nil && !missing:
		return profile, fault.Wrap(fault.Invalid, err, "the AWS profile %q is not valid", c.profileName()).
			WithRemedy("correct it, or set AWS_PROFILE to another profile")
	}
	return profile, nil
}

// awsFiles are the paths of the AWS config and credentials files, in a form that the SDK can read.
type awsFiles struct {
	config, credentials []string // never nil, which would select the SDK's defaults
	copies              []string
}

// openFiles locates the AWS files. The caller must close the result.
func (c s3Config) openFiles() (*awsFiles, error) {
	files := &awsFiles{}
	required := c.env.SharedConfigProfile != ""
	var configErr, credentialsErr error
	files.config, configErr = files.add(c.env.SharedConfigFile, config.DefaultSharedConfigFilename(), required)
	files.credentials, credentialsErr = files.add(
		c.env.SharedCredentialsFile, config.DefaultSharedCredentialsFilename(), required)
	if err := cmp.Or(configErr, credentialsErr); err != nil {
		files.close()
		return nil, fault.Wrap(fault.Invalid, err, "cannot read the AWS profile").
			WithRemedy("make the file readable, and save it as UTF-8; or select other files with AWS_CONFIG_FILE " +
				"and AWS_SHARED_CREDENTIALS_FILE")
	}
	return files, nil
}

// add returns the path under which the SDK can read a file, or no path if the file counts as empty.
// The SDK would silently skip an unreadable file, and the section after a byte order mark, and with
// them the endpoint. It accepts only paths, so a file with a mark needs a private temporary copy.
func (f *awsFiles) add(selected, standard string, required bool) ([]string, error) {
	path := cmp.Or(selected, standard)
	content, err := os.ReadFile(path)
	optional := selected == "" && !required
	if errors.Is(err, fs.ErrNotExist) || (err != nil && optional) {
		return []string{}, nil
	}
	if err != nil {
		return nil, err
	}
	text, err := textfile.Decode(content)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	if bytes.Equal(text, content) {
		return []string{path}, nil
	}
	plain, err := os.CreateTemp("", "almanac-aws-")
	if err != nil {
		return nil, err
	}
	f.copies = append(f.copies, plain.Name())
	_, err = plain.Write(text)
	return []string{plain.Name()}, errors.Join(err, plain.Close())
}

func (f *awsFiles) close() {
	for _, path := range f.copies {
		_ = os.Remove(path)
	}
}

const caBundleRemedy = "set AWS_CA_BUNDLE, or the profile's ca_bundle, to a file with PEM certificates"

// readCABundle returns the text of the CA bundle.
func (c s3Config) readCABundle() ([]byte, error) {
	path, err := datadir.LocalPath(c.caBundle)
	if err != nil {
		return nil, err
	}
	bundle, err := os.ReadFile(path)
	if err == nil {
		bundle, err = textfile.DecodePEM(bundle)
	}
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot read the CA bundle").WithRemedy(caBundleRemedy)
	}
	return bundle, nil
}

// transport returns an HTTP transport that trusts the CA bundle in addition to the system's CAs.
func (c s3Config) transport() (*http.Transport, error) {
	secure := c.endpoint.Scheme == "https"
	transport, err := minio.DefaultTransport(secure)
	if err != nil || !secure || c.caBundle == "" {
		return transport, err
	}
	bundle, err := c.readCABundle()
	if err != nil {
		return nil, err
	}
	roots := transport.TLSClientConfig.RootCAs
	if roots == nil {
		if roots, err = x509.SystemCertPool(); err != nil {
			roots = x509.NewCertPool()
		}
	}
	if !roots.AppendCertsFromPEM(bundle) {
		return nil, fault.New(fault.Invalid, "the CA bundle %s contains no certificate", c.caBundle).
			WithRemedy(caBundleRemedy)
	}
	transport.TLSClientConfig.RootCAs = roots
	return transport, nil
}
