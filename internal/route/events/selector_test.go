package events

import "testing"

func TestErrorPatternMasksNumbersAndIDs(t *testing.T) {
	for text, want := range map[string]string{
		"":                                  "",
		"Error: down\n    at send":          "Error: down",
		"\r\nError: down\r\n  at send":      "Error: down",
		"timed out after 1.5s.":             "timed out after #.",
		"dial tcp 192.0.2.7:25: refused":    "dial tcp #:#: refused",
		"no mailbox <ada.king@example.com>": "no mailbox <#>",
		"psycopg2.DataError: größe 17":      "#.DataError: größe #",
		"user deadbeef-face-4bad-beef-acedfacecafe, cus_N4x": "user #, #",
	} {
		if got := errorPattern(text); got != want {
			t.Errorf("the pattern of %q is %q, want %q", text, got, want)
		}
	}
}
