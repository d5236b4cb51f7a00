package archive

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fakes3"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// seaweedPort is the first of four loopback ports for SeaweedFS. Its gRPC ports are 10000 higher.
const seaweedPort = 23600

// startSeaweedFS runs a real S3 server with one bucket on loopback, and points the environment to
// it.
func startSeaweedFS(t *testing.T, bucketName string) {
	program := tier.Program(t, "ALMANAC_WEED", "set it to the path of SeaweedFS's weed program")
	port, dir := seaweedPort, t.TempDir()
	fakes3.New(t) // This clears the developer's own AWS settings.
	t.Setenv("AWS_ENDPOINT_URL", fmt.Sprintf("http://127.0.0.1:%d", port))
	t.Setenv("AWS_ACCESS_KEY_ID", "almanac")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "test-secret")
	const identities = `{"identities": [{"name": "almanac", "actions": ["Admin", "Read", "Write", "List"],
		"credentials": [{"accessKey": "almanac", "secretKey": "test-secret"}]}]}`
	must(t, os.WriteFile(filepath.Join(dir, "s3.json"), []byte(identities), 0o600))

	output, err := os.Create(filepath.Join(dir, "log"))
	must(t, err)
	server := exec.CommandContext(t.Context(), program, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1",
		"-master.telemetry=false", "-master.peers=none", "-master.volumeSizeLimitMB=64", "-volume.max=32",
		"-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock",
		fmt.Sprint("-s3.port=", port), fmt.Sprint("-master.port=", port+1),
		fmt.Sprint("-volume.port=", port+2), fmt.Sprint("-filer.port=", port+3))
	server.Dir, server.Env, server.Stdout, server.Stderr = dir, []string{"HOME=" + dir}, output, output
	must(t, server.Start())
	t.Cleanup(func() {
		_ = server.Wait()
		_ = output.Close()
		if text, _ := os.ReadFile(output.Name()); t.Failed() {
			t.Logf("the end of the server's log:\n%s", text[max(0, len(text)-4000):])
		}
	})

	b, err := openBucket("s3://" + bucketName)
	must(t, err)
	poll.Until(t, 2*time.Minute, "SeaweedFS to create a bucket", func(ctx context.Context) string {
		err := b.client.Load().MakeBucket(ctx, bucketName, minio.MakeBucketOptions{})
		if err != nil && minio.ToErrorResponse(err).Code != minio.BucketAlreadyOwnedByYou {
			return err.Error()
		}
		return ""
	})
}

// The fake store accepts any signature and stores keys literally. A real server does neither.
func TestS3OnSeaweedFS(t *testing.T) {
	const bucketName = "company"
	startSeaweedFS(t, bucketName)
	open := func(t *testing.T, location string) *Archive {
		a, err := Open("s3://" + location)
		must(t, err)
		return a
	}
	t.Run("prefixes", func(t *testing.T) { checkPrefixesAreDistinct(t, bucketName) })
	t.Run("prune", func(t *testing.T) { checkForeignFilesAreIgnored(t, open(t, bucketName+"/shared")) })
	t.Run("several pages", func(t *testing.T) {
		a := open(t, bucketName+"/pages")
		s, err := a.Begin(t.Context(), b1, time.Now())
		must(t, err)
		var all []*Chunk
		for i := range 1001 {
			c, err := s.Put(t.Context(), 1, nil, fmt.Append(nil, i))
			must(t, err)
			all = append(all, &c)
		}
		must(t, a.CheckChunks(t.Context(), all))
	})
	t.Run("large chunk", func(t *testing.T) {
		a := open(t, bucketName+"/large")
		s, err := a.Begin(t.Context(), b1, time.Now())
		must(t, err)
		records := make([]byte, 20<<20)
		_, _ = rand.NewChaCha8([32]byte{}).Read(records)
		c, err := s.Put(t.Context(), 1, nil, records)
		must(t, err)
		if got, err := a.Get(t.Context(), &c); err != nil || !slices.Equal(got, records) {
			t.Errorf("read %d bytes, %v", len(got), err)
		}
	})
	for _, test := range []struct {
		name, location, secret string
		want                   fault.Kind
	}{
		{"empty segment", bucketName + "/nightly//almanac", "test-secret", fault.Invalid},
		{"parent segment", bucketName + "/other/../team", "test-secret", fault.Invalid},
		{"missing bucket", "missing/a", "test-secret", fault.NotFound},
		{"wrong secret", bucketName + "/a", "wrong", fault.PermissionDenied},
	} {
		t.Run(test.name, func(t *testing.T) {
			t.Setenv("AWS_SECRET_ACCESS_KEY", test.secret)
			if _, err := open(t, test.location).Begin(t.Context(), b2, time.Now()); fault.KindOf(err) != test.want {
				t.Errorf("got %v, want %v", err, test.want)
			}
		})
	}
}
