package fault

import "testing"

func TestWordQuotesForShell(t *testing.T) {
	for text, want := range map[string]string{
		"s3://büro/a_b-1.0": "s3://büro/a_b-1.0", "": "''", "a b": "'a b'", "$(reboot)": "'$(reboot)'",
		"it's": `'it'\''s'`, "~": "'~'",
	} {
		if got := ShellQuote(text); got != want {
			t.Errorf("%q is written %s, not %s", text, got, want)
		}
	}
}
