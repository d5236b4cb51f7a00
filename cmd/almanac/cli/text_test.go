package cli

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"golang.org/x/text/encoding/unicode"

	"github.com/almanacdb/almanac/client"
)

func FuzzDecodeText(f *testing.F) {
	for _, s := range []string{"", "a", "\ufeffa", "\xff\xfea\x00", "\xfe\xff\xd8\x00", "\x00a\x00", "\xfc"} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if text, err := DecodeText(b); err == nil && !utf8.ValidString(text) {
			t.Errorf("%q is decoded as %q", b, text)
		}
	})
}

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
		for _, mark := range []unicode.BOMPolicy{unicode.UseBOM, unicode.IgnoreBOM} {
			encoded, err := unicode.UTF16(order, mark).NewEncoder().String(secret + "\r\n")
			if err != nil {
				t.Fatal(err)
			}
			files = append(files, encoded)
		}
	}
	for _, file := range files {
		if o, stderr := optionsWithFile(t, file, "--token-file=~/secret"); o.Token != secret {
			t.Errorf("%q gives the token %q: %s", file, o.Token, stderr)
		}
		if o, stderr := optionsWithFile(t, file, "--user=ann", "--password-file=~/secret"); o.Password != secret {
			t.Errorf("%q gives the password %q: %s", file, o.Password, stderr)
		}
	}
	_, stderr := optionsWithFile(t, "p\xe4ssw0rd", "--user=ann", "--password-file=~/secret")
	if !strings.Contains(stderr, "save the file as UTF-8") {
		t.Errorf("a password in Windows-1252 gives %q", stderr)
	}
}
