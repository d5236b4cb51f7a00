package cli

import (
	"bytes"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
)

func TestCredentialFlags(t *testing.T) {
	t.Chdir(t.TempDir())
	for name, text := range map[string]string{
		"token": "secret\n", "password": "pens\r\n", "log": "a warning\nsecret\n",
	} {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	for _, x := range []struct {
		args string
		want client.Options
		says string
	}{
		{"--token-file token", client.Options{Token: "secret"}, ""},
		{"--user ann --password-file password", client.Options{User: "ann", Password: "pens"}, ""},
		{"--user ann --password-file -", client.Options{User: "ann", Password: "from stdin"}, ""},
		{"--token-file log", client.Options{}, "3 words"},
		{"--user ann", client.Options{}, "cannot prompt"},
		{"--password-file password", client.Options{}, "--user"},
		{"--user ann --token-file token", client.Options{}, "cannot be combined"},
	} {
		var got client.Options
		var out, said bytes.Buffer
		a := &App{In: strings.NewReader("from stdin\n"), Out: &out, Err: &said}
		root := &cobra.Command{Use: "almanac", SilenceErrors: true, SilenceUsage: true,
			RunE: func(*cobra.Command, []string) error {
				got = a.Options(nil)
				return nil
			}}
		a.Flags(root)
		code := a.Run(t.Context(), root, strings.Fields(x.args))
		if got.Token != x.want.Token || got.User != x.want.User || got.Password != x.want.Password {
			t.Errorf("%s: %+v", x.args, got)
		}
		if (code == 0) != (x.says == "") || !strings.Contains(said.String(), x.says) {
			t.Errorf("%s: exit code %d, %s", x.args, code, said.String())
		}
	}
}
