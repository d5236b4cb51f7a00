package archive

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
	"github.com/minio/minio-go/v7/pkg/s3utils"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
)

// bucket stores the files of an archive in a bucket of Amazon S3 or an S3-compatible object store.
type bucket struct {
	*connection
	prefix string // ends with a slash, unless it is empty
}

// connection is the state that all prefixes of a bucket share.
type connection struct {
	name        string
	server      *url.URL
	credentials *credentials.Credentials
	transport   *http.Transport
	client      atomic.Pointer[minio.Client] // replaced if the store reports another region
	reached     atomic.Bool
	versioned   atomic.Bool // a delete has only hidden its object
}

// openBucket opens the location s3://BUCKET/PREFIX. The endpoint and the credentials come from
// environment variables and the AWS profile.
func openBucket(location string) (*bucket, error) {
	u, err := url.Parse(strings.ReplaceAll(location, "#", "%23")) // In S3, # is an ordinary character.
	if err == nil && u.User != nil {
		return nil, fault.New(fault.Invalid, "an S3 location must not contain credentials").
			WithRemedy("write s3://BUCKET/PREFIX, and set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")
	}
	if err != nil || u.Host == "" || u.RawQuery != "" && u.RawQuery != "credentials=machine" {
		return nil, fault.New(fault.Invalid, "%q is not a valid S3 location", location).
			WithRemedy(
				"write s3://BUCKET/PREFIX; in the prefix, write \"%%\" as %%25 and \"?\" as %%3F; the only supported " +
					"option is ?credentials=machine")
	}
	if err := s3utils.CheckValidBucketName(u.Host); err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "%q is not a valid bucket name",
			u.Host).WithRemedy("write s3://BUCKET/PREFIX")
	}
	b := &bucket{connection: &connection{name: u.Host}, prefix: strings.Trim(u.Path, "/")}
	if b.prefix != "" {
		b.prefix += "/"
	}
	config, err := loadS3Config(context.Background())
	if err != nil {
		return nil, err
	}
	b.server = config.endpoint
	if path := strings.Trim(b.server.Path, "/"); path != "" && path != b.name {
		return nil, fault.New(fault.Invalid, "the S3 endpoint %s has a path, which is not supported", b.server).
			WithRemedy(
				"use an endpoint with only a host and a port, and put the bucket and the prefix in the backup " +
					"location: s3://BUCKET/PREFIX")
	}
	if b.transport, err = config.transport(); err != nil {
		return nil, err
	}
	b.credentials = credentials.New(&renewingKeys{source: config.keySource(u.RawQuery != "")})
	if _, err := b.credentials.GetWithContext(nil); err != nil {
		return nil, fault.Wrap(fault.Unauthenticated, err, "no credentials were found for %s", location).
			WithRemedy("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE; " +
				"or append ?credentials=machine to the location to use this machine's IAM role")
	}
	return b, b.useRegion(config.region)
}

// useRegion replaces the S3 client with one that signs its requests for the given region. If region
// is empty, the new client discovers the bucket's region itself.
func (b *bucket) useRegion(region string) error {
	client, err := minio.New(b.server.Host, &minio.Options{
		Creds: b.credentials, Secure: b.server.Scheme == "https", Region: region,
		Transport:  versionDetector{stallDetector{b.transport}, &b.versioned},
		MaxRetries: 1, // bucket.retry handles retries.
	})
	if err != nil {
		return fault.Wrap(fault.Invalid, err, "%s is not a valid S3 endpoint", b.server)
	}
	b.client.Store(client)
	return nil
}

// checkPrefix rejects an S3 prefix that could make a backup impossible to find. It rejects segments
// such as "..", because some object stores normalize keys on upload but not in listings. It also
// rejects unexpanded shell variables, which would select the wrong location.
func (b *bucket) checkPrefix() error {
	if syntax := datadir.ShellSyntax("/" + b.prefix); syntax != "" {
		return fault.New(fault.Invalid, "the S3 prefix %q contains %s, which only a shell interprets",
			b.prefix, syntax).
			WithRemedy("write the prefix without variables")
	}
	for segment := range strings.SplitSeq(strings.TrimSuffix(b.prefix, "/"), "/") {
		if segment == "" && b.prefix != "" || segment == "." || segment == ".." || strings.Contains(segment, `\`) {
			return fault.New(fault.Invalid,
				`the S3 prefix %q must not contain "//", a backslash, or the segments "." and ".."`, b.prefix).
				WithRemedy("separate names by single slashes, and check whether an unset shell variable left part of " +
					"the prefix empty")
		}
	}
	return nil
}

func (b *bucket) sub(folder string) files { return &bucket{b.connection, b.prefix + folder} }

func (b *bucket) write(ctx context.Context, name string, data []byte) error {
	attempts := 0
	err := b.retry(ctx, func(client *minio.Client) error {
		attempts++
		// A single-part upload with a checksum stores the object completely or not at all.
		o := minio.PutObjectOptions{SendContentMd5: true, DisableMultipart: true}
		_, err := client.PutObject(ctx, b.name, b.prefix+name, bytes.NewReader(data), int64(len(data)), o)
		return err
	})
	if fault.KindOf(err) == fault.DiskFull && attempts == 1 { // An earlier attempt may have succeeded.
		return refusedWrite{err}
	}
	return err
}

func (b *bucket) read(ctx context.Context, name string) (data []byte, err error) {
	err = b.retry(ctx, func(client *minio.Client) error {
		object, err := client.GetObject(ctx, b.name, b.prefix+name, minio.GetObjectOptions{})
		if err != nil {
			return err
		}
		data, err = io.ReadAll(object)
		return errors.Join(err, object.Close())
	})
	return data, err
}

func (b *bucket) list(ctx context.Context, folder string) (all []file, err error) {
	err = b.retry(ctx, func(client *minio.Client) error {
		all = nil
		options := minio.ListObjectsOptions{Prefix: b.prefix + folder, Recursive: true}
		for o := range client.ListObjectsIter(ctx, b.name, options) {
			if o.Err != nil {
				return o.Err
			}
			all = append(all, file{strings.TrimPrefix(o.Key, b.prefix), o.Size, o.LastModified})
		}
		return ctx.Err()
	})
	// Validate the S3 prefix only while no backups are stored under it. Existing backups prove that
	// the prefix works in this object store, and they must stay accessible.
	if err == nil && folder == manifests && !slices.ContainsFunc(all, file.isOwn) {
		err = b.checkPrefix()
	}
	return all, err
}

func (b *bucket) remove(ctx context.Context, name string) error {
	err := b.retry(ctx, func(client *minio.Client) error {
		return client.RemoveObject(ctx, b.name, b.prefix+name, minio.RemoveObjectOptions{})
	})
	if errors.Is(err, fs.ErrNotExist) { // Unlike Amazon S3, some stores report a missing object.
		return nil
	}
	return err
}

func (b *bucket) keepsRemoved() bool { return b.versioned.Load() }

const (
	// retryTimeout is how long a request is retried after its first failure.
	retryTimeout = time.Minute
	// maxFirstAttempts limits how often a request is sent while the S3 server has never responded.
	// In that situation the endpoint might be wrong, so the request should fail quickly.
	maxFirstAttempts = 4
)

// retry sends a request until it succeeds or fails permanently, with exponential backoff.
func (b *bucket) retry(ctx context.Context, request func(*minio.Client) error) error {
	var expired <-chan time.Time
	var delay time.Duration
	redirected := false
	for attempt := 1; ; attempt++ {
		err := request(b.client.Load())
		var response minio.ErrorResponse
		errors.As(err, &response)
		if err == nil || isThrottled(response) {
			b.reached.Store(true)
		}
		if err == nil {
			return nil
		}
		// The region in the AWS profile can differ from the bucket's region. Like the AWS CLI,
		// switch to the region that the S3 server reports.
		if isWrongRegion(response) && !redirected {
			if err := b.useRegion(response.Region); err != nil {
				return err
			}
			redirected = true
			continue
		}
		if ctx.Err() != nil || !isTransient(err) || attempt >= maxFirstAttempts && !b.reached.Load() {
			return b.explain(ctx, err)
		}
		if expired == nil {
			expired = time.After(retryTimeout)
		}
		delay = backoff.Next(delay, 100*time.Millisecond, 2*time.Second)
		select {
		case <-expired:
			return b.explain(ctx, err)
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(delay):
		}
	}
}

// isTransient reports whether the same request may succeed later.
func isTransient(err error) bool {
	var response minio.ErrorResponse
	if !errors.As(err, &response) {
		// There was no S3 response. Such an error is transient, except for an untrusted server
		// certificate.
		return !isUntrusted(err)
	}
	switch response.Code {
	case "RequestTimeout", "RequestError", "InternalError", "IncompleteBody", "OperationAborted":
		return true
	}
	const statusClientClosedRequest = 499 // nginx's status for a connection that was lost
	status := response.StatusCode
	return isThrottled(response) || status == http.StatusRequestTimeout || status == statusClientClosedRequest ||
		status >= http.StatusInternalServerError && !isFull(response)
}

func isThrottled(response minio.ErrorResponse) bool {
	return response.StatusCode == http.StatusTooManyRequests || response.Code == "RequestLimitExceeded" ||
		strings.HasPrefix(response.Code, "SlowDown") || strings.Contains(response.Code, "Throttl")
}

func isWrongRegion(response minio.ErrorResponse) bool {
	return response.Region != "" && (response.StatusCode == http.StatusMovedPermanently ||
		response.Code == minio.AuthorizationHeaderMalformed || response.Code == minio.InvalidRegion ||
		response.Code == "IllegalLocationConstraintException")
}

func isUntrusted(err error) bool { return errors.As(err, new(*tls.CertificateVerificationError)) }

func isFull(response minio.ErrorResponse) bool {
	return response.StatusCode == http.StatusInsufficientStorage || response.Code == "XMinioStorageFull" ||
		strings.Contains(response.Code, "Quota")
}

// NeedsNewCredentials reports whether the client and the S3 server have failed to authenticate each
// other. Keys from the environment and the trusted CAs are read only once in a process.
func NeedsNewCredentials(err error) bool {
	var response minio.ErrorResponse
	errors.As(err, &response)
	return isDenied(response) || fault.KindOf(err) == fault.Unauthenticated || isUntrusted(err)
}

// isDenied reports whether the server has denied access. Not all stores say whether the cause is an
// unknown key or a missing permission. Some report an exceeded quota with the same status.
func isDenied(response minio.ErrorResponse) bool {
	status := response.StatusCode
	return (status == http.StatusForbidden || status == http.StatusUnauthorized) && !isFull(response)
}

// explain converts an S3 error to a fault.Error that tells the user how to fix the problem.
func (b *bucket) explain(ctx context.Context, err error) error {
	var response minio.ErrorResponse
	errors.As(err, &response)
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.As(err, new(credentialsError)):
		return fault.Wrap(fault.Unauthenticated, err, "cannot renew the credentials for %s", b.server).
			WithRemedy("check the source of the credentials, and run the command again")
	case response.Code == minio.NoSuchKey:
		return fmt.Errorf("%w: %w", fs.ErrNotExist, err)
	case response.Code == minio.NoSuchBucket:
		return fault.New(fault.NotFound, "there is no bucket %q at %s",
			b.name, b.server).WithRemedy("create the bucket, or specify another one")
	case isFull(response):
		return fault.Wrap(fault.DiskFull, err, "no space left in bucket %q at %s",
			b.name, b.server).WithRemedy(noSpaceRemedy)
	case isDenied(response):
		return fault.Wrap(fault.PermissionDenied, err, "no access to bucket %q at %s", b.name, b.server).
			WithRemedy("check the credentials, and that they permit listing, reading, writing and deleting objects " +
				"in the bucket")
	case strings.HasPrefix(response.Code, "ExpiredToken"), response.Code == "TokenRefreshRequired",
		response.Code == "InvalidToken":
		return fault.Wrap(fault.Unauthenticated, err, "the credentials for %s have expired", b.server).
			WithRemedy("renew the credentials, and run the command again")
	case isUntrusted(err):
		return fault.Wrap(fault.Unavailable, err, "the certificate of %s is not trusted", b.server).
			WithRemedy("check the endpoint's host name, or set AWS_CA_BUNDLE to a file with the certificate of its CA")
	case isThrottled(response):
		return fault.Wrap(fault.Unavailable, err, "%s keeps throttling requests", b.server).WithRemedy("retry later")
	case isTransient(err):
		return fault.Wrap(fault.Unavailable, err, "%s is not responding",
			b.server).WithRemedy("check AWS_ENDPOINT_URL and the network, and retry")
	}
	return fault.Wrap(fault.Invalid, err, "the S3 server %s rejected a request", b.server)
}
