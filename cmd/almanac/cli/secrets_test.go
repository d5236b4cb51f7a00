package cli

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"golang.org/x/text/encoding/unicode"

	"github.com/almanacdb/almanac/client"
)

// optionsWithFile runs a command in whose home directory the file "secret" has the given content.
func optionsWithFile(t *testing.T, content string, args ...string) (o client.Options, stderr string) {
	t.Helper()
	home := t.TempDir()
	t.Setenv("HOME", home)
	if err := os.WriteFile(filepath.Join(home, "secret"), []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	var out bytes.Buffer
	a := &App{In: strings.NewReader(""), Out: &out, Err: &out}
	root := &cobra.Command{Use: "almanac", SilenceErrors: true, SilenceUsage: true,
		Run: func(*cobra.Command, []string) {
			o = a.Options(nil)
		}}
	a.Flags(root)
	a.Run(t.Context(), root, args)
	return o, out.String()
}

func TestAppReadsSecretsAsWindowsSavesThem(t *testing.T) {
	const secret = "pässw0rd"
	files := []string{"\ufeff" + secret, "\ufeff" + secret + "\r\n"}
	for _, order := range []unicode.Endianness{unicode.LittleEndian, unicode.BigEndian} {
		encoded, err := unicode.UTF16(order, unicode.UseBOM).NewEncoder().String(secret + "\r\n")
		if err != nil {
			t.Fatal(err)
		}
		files = append(files, encoded)
	}
	for _, file := range files {
		if o, stderr := optionsWithFile(t, file, "--token-file=~/secret"); o.Token != secret {
			t.Errorf("%q gives the token %q: %s", file, o.Token, stderr)
		}
		if o, stderr := optionsWithFile(t, file, "--user=ann", "--password-file=~/secret"); o.Password != secret {
			t.Errorf("%q gives the password %q: %s", file, o.Password, stderr)
		}
	}
	for file, cause := range map[string]string{"p\xe4ss": "not valid UTF-8", "p\x00w\x00": "without a byte order mark"} {
		_, stderr := optionsWithFile(t, file, "--user=ann", "--password-file=~/secret")
		if !strings.Contains(stderr, cause) || !strings.Contains(stderr, "save the file as UTF-8") {
			t.Errorf("%q gives %q", file, stderr)
		}
	}
}
