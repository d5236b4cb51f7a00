package archive

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fakes3"
)

// openWithProcess opens a bucket whose keys come from a script, which is named DIR/get keys in the
// command. The script succeeds if the shell condition holds, in which $n is the number of the call.
func openWithProcess(t *testing.T, command, condition string, lifetime time.Duration) *bucket {
	t.Helper()
	fakes3.New(t).Intercept(func(_ http.ResponseWriter, r *http.Request) {
		if !strings.Contains(r.Header.Get("Authorization"), "from-process") {
			t.Errorf("%s %s is not signed with the keys", r.Method, r.URL)
		}
	})
	for _, name := range []string{"AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY", "AWS_SECRET_ACCESS_KEY"} {
		t.Setenv(name, "")
	}
	dir := t.TempDir()
	script := fmt.Appendf(nil, `#!/bin/sh
echo >>"$0.calls"
n=$(wc -l <"$0.calls")
%s && echo '{"Version":1,"AccessKeyId":"from-process","SecretAccessKey":"s","Expiration":%q}'
`, condition, time.Now().Add(lifetime).Format(time.RFC3339))
	must(t, os.WriteFile(filepath.Join(dir, "get keys"), script, 0o700))
	setFile(t, "AWS_CONFIG_FILE", "[default]\ncredential_process = "+strings.ReplaceAll(command, "DIR", dir))
	b, err := openBucket(place)
	must(t, err)
	return b
}

func TestS3CredentialProcessAcceptsQuotesAndNoArguments(t *testing.T) {
	for command, condition := range map[string]string{
		`DIR/get\ keys`:                  `[ $# = 0 ]`,
		`"DIR/get keys" 'C:\x'`:          `[ "$1" = 'C:\x' ]`,
		`DIR/get\ keys --a='b c' "it's"`: `[ "$1,$2" = "--a=b c,it's" ]`,
	} {
		b := openWithProcess(t, command, condition, time.Hour)
		must(t, b.write(t.Context(), "file", []byte("data")))
	}
}

func TestS3FailedRenewalSendsNoUnsignedRequest(t *testing.T) {
	for _, test := range []struct {
		name, condition string
		lifetime        time.Duration
		fails           bool
	}{
		{"one failure", "[ $n -ne 2 ]", -time.Hour, false},
		{"outage with valid keys", "[ $n -eq 1 ]", time.Hour, false},
		{"outage with expired keys", "[ $n -eq 1 ]", -time.Hour, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			b := openWithProcess(t, `sh "DIR/get keys"`, test.condition, test.lifetime)
			b.credentials.Expire()
			err := b.write(t.Context(), "file", []byte("data"))
			if !test.fails {
				must(t, err)
			} else if fault.KindOf(err) != fault.Unauthenticated || !strings.Contains(err.Error(), "exit status 1") {
				t.Errorf("got %v", err)
			}
		})
	}
}

func withoutKeysInEnvironment(t *testing.T) {
	fakes3.New(t)
	for _, name := range []string{"AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY", "AWS_SECRET_ACCESS_KEY"} {
		t.Setenv(name, "")
	}
}

func TestS3ErrorOmitsOutputOfCredentialProcess(t *testing.T) {
	withoutKeysInEnvironment(t)
	setFile(t, "AWS_CONFIG_FILE", "[default]\ncredential_process = echo SecretAccessKey=hush\n")
	_, err := openBucket(place)
	if err == nil || strings.Contains(err.Error(), "hush") || !strings.Contains(err.Error(), "did not print keys") {
		t.Errorf("got %v", err)
	}
}

// One mock on loopback stands for the metadata services of the machine and the container, and for
// STS, which exchanges the token of a pod.
func TestS3AsksMetadataServiceOnlyIfToldTo(t *testing.T) {
	var requests atomic.Int64
	mock := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		requests.Add(1)
		fmt.Fprint(w, `{"AccessKeyId":"machine","SecretAccessKey":"s","Expiration":"2100-01-01T00:00:00Z"}`)
	}))
	defer mock.Close()
	const role = "[default]\nrole_arn = arn:aws:iam::123456789012:role/r\n"
	for _, host := range []string{"machine", "container", "pod"} {
		for _, profile := range []string{
			"", "[default]\nregion = north\n", "[default]\ndefaults_mode = auto\n",
			role + "credential_source = Ec2InstanceMetadata\n", role + "credential_source = EcsContainer\n",
		} {
			withoutKeysInEnvironment(t)
			t.Setenv("AWS_EC2_METADATA_DISABLED", "")
			t.Setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", mock.URL)
			t.Setenv("AWS_ENDPOINT_URL_STS", mock.URL)
			switch host {
			case "container":
				t.Setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", mock.URL)
			case "pod":
				t.Setenv("AWS_ROLE_ARN", "arn:aws:iam::123456789012:role/r")
				setFile(t, "AWS_WEB_IDENTITY_TOKEN_FILE", "token")
			}
			setFile(t, "AWS_CONFIG_FILE", profile)
			_, err := openBucket(place)
			if n := requests.Swap(0); n != 0 || fault.KindOf(err) != fault.Unauthenticated {
				t.Errorf("a %s with the profile %q sends %d requests, and returns %v", host, profile, n, err)
			}
		}
	}

	withoutKeysInEnvironment(t)
	t.Setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", mock.URL)
	b, err := openBucket(place + "?credentials=machine")
	must(t, err)
	if keys, err := b.credentials.GetWithContext(nil); err != nil || keys.AccessKeyID != "machine" {
		t.Errorf("the key is %q, %v", keys.AccessKeyID, err)
	}
}

func TestS3AssumesRoleAtTheConfiguredEndpoint(t *testing.T) {
	mock := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>role</AccessKeyId>"+
			"<SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>"+
			"<Expiration>2100-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>")
	}))
	defer mock.Close()
	withoutKeysInEnvironment(t)
	t.Setenv("AWS_ENDPOINT_URL", mock.URL)
	setFile(t, "AWS_CONFIG_FILE", "[default]\nrole_arn = arn:aws:iam::123456789012:role/r\n"+
		"source_profile = base\n[profile base]\naws_access_key_id = base\naws_secret_access_key = s\n")
	b, err := openBucket(place)
	must(t, err)
	if keys, err := b.credentials.GetWithContext(nil); err != nil || keys.AccessKeyID != "role" {
		t.Errorf("the key is %q, %v", keys.AccessKeyID, err)
	}
}
