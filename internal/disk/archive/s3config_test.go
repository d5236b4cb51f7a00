package archive

import (
	"encoding/pem"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fakes3"
)

// setFile writes a file and points an environment variable to it.
func setFile(t *testing.T, variable, content string) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	must(t, os.WriteFile(path, []byte(content), 0o600))
	t.Setenv(variable, path)
}

// This test only resolves settings. It sends no request.
func TestS3ConfigPrecedence(t *testing.T) {
	const config = `
[default]
region = default-region
[profile plain]
endpoint_url = http://127.0.0.1:1
region = plain-region
ca_bundle = /plain.pem
s3 =
  region = nested-region
  max_concurrent_requests = 4
[profile service]
endpoint_url = http://127.0.0.1:1
services = local
[services local]
dynamodb =
  endpoint_url = http://127.0.0.1:9
s3 =
  endpoint_url = http://127.0.0.1:2
`
	for _, test := range []struct{ environment, want string }{
		{"", "https://s3.amazonaws.com default-region "},
		{"AWS_PROFILE=plain", "http://127.0.0.1:1 plain-region /plain.pem"},
		{"AWS_PROFILE=service", "http://127.0.0.1:2  "},
		{"AWS_PROFILE=keys", "http://127.0.0.1:3 keys-region "},
		{"AWS_PROFILE=plain AWS_ENDPOINT_URL=http://127.0.0.1:4 AWS_REGION=r AWS_CA_BUNDLE=/e",
			"http://127.0.0.1:4 r /e"},
		{"AWS_PROFILE=service AWS_ENDPOINT_URL_S3=http://127.0.0.1:5 AWS_DEFAULT_REGION=d", "http://127.0.0.1:5 d "},
		{"AWS_PROFILE=service AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true", "https://s3.amazonaws.com  "},
		{"AWS_PROFILE=typo", `the AWS profile "typo" does not exist`},
	} {
		t.Run(test.environment, func(t *testing.T) {
			fakes3.New(t)
			t.Setenv("AWS_ENDPOINT_URL", "")
			t.Setenv("AWS_REGION", "")
			setFile(t, "AWS_CONFIG_FILE", config)
			setFile(t, "AWS_SHARED_CREDENTIALS_FILE",
				"[keys]\r\nendpoint_url=http://127.0.0.1:3\r\nregion=keys-region\r\n")
			for setting := range strings.FieldsSeq(test.environment) {
				name, value, _ := strings.Cut(setting, "=")
				t.Setenv(name, value)
			}
			c, err := loadS3Config(t.Context())
			if err != nil && err.Error() != test.want {
				t.Fatal(err)
			}
			if err == nil && c.endpoint.String()+" "+c.region+" "+c.caBundle != test.want {
				t.Errorf("got %+v, want %q", c, test.want)
			}
		})
	}
}

func TestS3UsesEndpointAndRegionOfProfile(t *testing.T) {
	store := fakes3.New(t)
	for _, name := range []string{"AWS_ENDPOINT_URL", "AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} {
		t.Setenv(name, "")
	}
	t.Setenv("AWS_PROFILE", "local")
	setFile(t, "AWS_CONFIG_FILE", "[profile local]\nregion = north\nendpoint_url = "+store.Server.URL+"\n")
	setFile(t, "AWS_SHARED_CREDENTIALS_FILE", "[local]\naws_access_key_id = key\naws_secret_access_key = secret\n")
	a, err := Open(place)
	must(t, err)
	if server := a.files.(*bucket).server.String(); server != store.Server.URL {
		t.Fatalf("the endpoint is %s", server) // No request may leave this machine.
	}
	store.Intercept(func(_ http.ResponseWriter, r *http.Request) {
		if signature := r.Header.Get("Authorization"); !strings.Contains(signature, "/north/") {
			t.Errorf("a request is signed with %s", signature)
		}
	})
	saved(t, a, b1, time.Now(), "abc")
}

// Losing the first section would send the backup to Amazon S3. This test sends no request.
func TestS3ReadsProfileAsWindowsSavesIt(t *testing.T) {
	fakes3.New(t)
	for _, name := range []string{"AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"} {
		t.Setenv(name, "")
	}
	scratch := t.TempDir()
	t.Setenv("TMPDIR", scratch)
	for _, e := range []encoding.Encoding{unicode.UTF8BOM, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM)} {
		for variable, text := range map[string]string{
			"AWS_CONFIG_FILE":             "[default]\r\nendpoint_url = http://127.0.0.1:1\r\n",
			"AWS_SHARED_CREDENTIALS_FILE": "[default]\r\naws_access_key_id = key\r\naws_secret_access_key = s\r\n",
		} {
			encoded, err := e.NewEncoder().String(text)
			must(t, err)
			setFile(t, variable, encoded)
		}
		b, err := openBucket(place)
		must(t, err)
		keys, err := b.credentials.GetWithContext(nil)
		if err != nil || keys.AccessKeyID != "key" || b.server.Host != "127.0.0.1:1" {
			t.Errorf("%v: the key is %q and the endpoint %s, %v", e, keys.AccessKeyID, b.server, err)
		}
	}
	if left, err := os.ReadDir(scratch); err != nil || len(left) > 0 {
		t.Errorf("the copies %v remain, %v", left, err)
	}
	setFile(t, "AWS_CONFIG_FILE", "[\x00d\x00")
	if _, err := openBucket(place); err == nil || !strings.Contains(err.Error(), "without a byte order mark") {
		t.Errorf("got %v", err)
	}
}

func TestS3TrustsCABundle(t *testing.T) {
	server := httptest.NewUnstartedServer(fakes3.New(t).Server.Config.Handler)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	t.Setenv("AWS_ENDPOINT_URL", server.URL)
	a, err := Open(place)
	must(t, err)
	if _, err := a.List(t.Context()); err == nil || !strings.Contains(fault.As(err).Remedy, "AWS_CA_BUNDLE") {
		t.Errorf("without the bundle: %v", err)
	}

	setFile(t, "AWS_CA_BUNDLE", "no certificate")
	if _, err := Open(place); fault.KindOf(err) != fault.Invalid {
		t.Errorf("with an invalid bundle: %v", err)
	}

	bundle := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	setFile(t, "AWS_CA_BUNDLE", "\ufeff"+string(bundle))
	a, err = Open(place)
	must(t, err)
	saved(t, a, b1, time.Now(), "abc")
	whole(t, a, b1, "abc")
}

func TestS3RejectsEndpointWithPath(t *testing.T) {
	t.Setenv("AWS_ENDPOINT_URL", fakes3.New(t).Server.URL+"/storage/v1/s3")
	if _, err := Open(place); err == nil || !strings.Contains(err.Error(), "has a path") {
		t.Errorf("got %v", err)
	}
}
