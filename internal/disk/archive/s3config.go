package archive

import (
	"cmp"
	"crypto/x509"
	"errors"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/minio/minio-go/v7"
	"gopkg.in/ini.v1"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
)

// s3Config specifies how to reach an S3 server.
type s3Config struct {
	endpoint *url.URL
	region   string // empty if the S3 client must discover the region
	caBundle string // a file with additional CA certificates, or empty
	// credentialProcess is the command that prints the profile's keys, or empty.
	credentialProcess string
}

// loadS3Config resolves each setting as the AWS CLI does: the environment overrides the profile.
func loadS3Config() (c s3Config, err error) {
	name := cmp.Or(os.Getenv("AWS_PROFILE"), "default")
	profile, err := loadProfile(name)
	if err != nil {
		return c, err
	}
	endpoint := cmp.Or(os.Getenv("AWS_ENDPOINT_URL_S3"), os.Getenv("AWS_ENDPOINT_URL"))
	// Reject an unknown profile. Otherwise a typo in its name would send the backup to the default
	// endpoint, Amazon S3.
	if endpoint == "" && profile == nil && name != "default" {
		return c, fault.New(fault.Invalid, "the AWS profile %q does not exist", name).
			WithRemedy("set AWS_PROFILE to a profile in ~/.aws/config or ~/.aws/credentials, or unset it")
	}
	endpoint = cmp.Or(endpoint, profile[s3EndpointKey], profile["endpoint_url"])
	ignored := cmp.Or(os.Getenv("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"), profile["ignore_configured_endpoint_urls"])
	if endpoint == "" || strings.EqualFold(ignored, "true") {
		endpoint = "https://s3.amazonaws.com"
	}
	c.endpoint, err = url.Parse(endpoint)
	if err != nil || c.endpoint.Host == "" || c.endpoint.Scheme != "http" && c.endpoint.Scheme != "https" {
		return c, fault.New(fault.Invalid, "%q is not a valid S3 endpoint", endpoint).
			WithRemedy(
				"set AWS_ENDPOINT_URL, or the profile's endpoint_url, to a URL such as https://storage.example.com")
	}
	c.region = cmp.Or(os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION"), profile["region"])
	c.caBundle = cmp.Or(os.Getenv("AWS_CA_BUNDLE"), profile["ca_bundle"])
	// The profile's own keys and single sign-on take precedence.
	if profile["aws_access_key_id"] == "" && profile["sso_role_name"] == "" {
		c.credentialProcess = strings.TrimSpace(profile["credential_process"])
	}
	return c, nil
}

// s3EndpointKey is the map key under which loadProfile returns the S3 endpoint. The endpoint comes
// from the "services" section of the AWS profile.
const s3EndpointKey = "s3.endpoint_url"

// loadProfile returns the settings of an AWS profile, merged from the AWS config and credentials
// files. It returns nil if neither file has the profile.
func loadProfile(name string) (profile map[string]string, err error) {
	config, err := loadAWSFile("AWS_CONFIG_FILE", "config")
	if err != nil {
		return nil, err
	}
	credentials, err := loadAWSFile("AWS_SHARED_CREDENTIALS_FILE", "credentials")
	if err != nil {
		return nil, err
	}
	merge := func(file *ini.File, sectionName string) {
		section, err := file.GetSection(sectionName)
		if err != nil {
			return
		}
		if profile == nil {
			profile = make(map[string]string)
		}
		for _, key := range section.Keys() {
			profile[key.Name()] = key.Value()
		}
	}
	if name == "default" {
		merge(config, name)
	}
	merge(config, "profile "+name)
	merge(credentials, name)
	if services := profile["services"]; services != "" {
		for _, line := range config.Section("services " + services).Key("s3").NestedValues() {
			if key, value, _ := strings.Cut(line, "="); strings.TrimSpace(key) == "endpoint_url" {
				profile[s3EndpointKey] = strings.TrimSpace(value)
			}
		}
	}
	return profile, nil
}

// loadAWSFile reads the AWS config or credentials file. It takes the path from the environment
// variable named by `variable`; the default is ~/.aws/<name>. A missing file counts as empty. An
// unreadable file is an error only if that environment variable or AWS_PROFILE is set.
func loadAWSFile(variable, name string) (*ini.File, error) {
	path := os.Getenv(variable)
	optional := path == "" && os.Getenv("AWS_PROFILE") == ""
	if path == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return ini.Empty(), nil
		}
		path = filepath.Join(home, ".aws", name)
	}
	text, err := os.ReadFile(path)
	if err != nil && !optional && !errors.Is(err, fs.ErrNotExist) {
		return nil, fault.Wrap(fault.Invalid, err, "cannot read the AWS %s file", name).
			WithRemedy("make it readable, or set %s to another file", variable)
	}
	file, err := ini.LoadSources(ini.LoadOptions{AllowNestedValues: true, SkipUnrecognizableLines: true}, text)
	// Do not wrap the parser's error. It quotes a line of the file, which may contain a secret.
	if err != nil {
		return nil, fault.New(fault.Invalid, "%s is not a valid AWS %s file", path, name).
			WithRemedy("correct its syntax, or set %s to another file", variable)
	}
	return file, nil
}

// transport returns an HTTP transport that trusts the CA bundle in addition to the system's CAs.
func (c s3Config) transport() (*http.Transport, error) {
	secure := c.endpoint.Scheme == "https"
	transport, err := minio.DefaultTransport(secure)
	if err != nil || !secure || c.caBundle == "" {
		return transport, err
	}
	const remedy = "set AWS_CA_BUNDLE, or the profile's ca_bundle, to a file with PEM certificates"
	path, err := datadir.LocalPath(c.caBundle)
	if err != nil {
		return nil, err
	}
	bundle, err := os.ReadFile(path)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot read the CA bundle").WithRemedy(remedy)
	}
	roots := transport.TLSClientConfig.RootCAs
	if roots == nil {
		if roots, err = x509.SystemCertPool(); err != nil {
			roots = x509.NewCertPool()
		}
	}
	const byteOrderMark = "\ufeff" // Windows editors write one.
	if !roots.AppendCertsFromPEM([]byte(strings.TrimPrefix(string(bundle), byteOrderMark))) {
		return nil, fault.New(fault.Invalid, "the CA bundle %s contains no certificate", path).WithRemedy(remedy)
	}
	transport.TLSClientConfig.RootCAs = roots
	return transport, nil
}
