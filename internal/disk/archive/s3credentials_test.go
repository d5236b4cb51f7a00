package archive

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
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
		`"DIR/get keys"`:                  `[ $# = 0 ]`,
		`DIR/get\ keys C:\x`:              `[ "$1" = 'C:\x' ]`,
		`"DIR/get keys" --a='b c' "it's"`: `[ "$1,$2" = "--a=b c,it's" ]`,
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

func FuzzParseProcessKeys(f *testing.F) {
	f.Add([]byte(`{"AccessKeyId":"a","SecretAccessKey":"s","Expiration":"2030-01-01T00:00:00Z","SignerType":4}`))
	f.Fuzz(func(t *testing.T, output []byte) {
		if keys, err := parseProcessKeys(output); err == nil && !keys.SignerType.IsV4() {
			t.Errorf("%q turns off signing", output)
		}
	})
}
