package condtext

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
)

func TestParseRejectsOrderingAValueAgainstABareNumber(t *testing.T) {
	for _, text := range []string{
		"a value > 50", "a value < -1.5", "a exists and b VALUE > 0050", "a value > .5", "a value < 1e6",
	} {
		if _, err := new(Parser).Parse(text); err == nil || !strings.Contains(err.Error(), "compare as text") {
			t.Errorf("%s: got %v", text, err)
		}
	}
	for _, text := range []string{
		`a value > "50"`, "a value < '50'", "a value = 50", "a value != 50", "a version > 50", "a value > 2027-01-01",
	} {
		if _, err := new(Parser).Parse(text); err != nil {
			t.Errorf("%s: %v", text, err)
		}
	}
}

// FuzzParse checks that a condition keeps its meaning when all of its words are quoted.
func FuzzParse(f *testing.F) {
	f.Add(`orders/17 value = "open" and 'a b' absent # comment`)
	f.Add(`"a\xff" MOD < 7 and é value != ""`)
	f.Add("a value = @file")
	f.Fuzz(func(t *testing.T, text string) {
		var p Parser
		first, err := p.Parse(text)
		if err != nil {
			return
		}
		_ = p.Split(text) // Parse has accepted the text
		var quoted strings.Builder
		for _, w := range p.Words {
			fmt.Fprintf(&quoted, "%q ", w.Text)
		}
		if again, err := p.Parse(quoted.String()); err != nil || !reflect.DeepEqual(again, first) {
			t.Errorf("%q is %v, but %s is %v, %v", text, first, &quoted, again, err)
		}
	})
}
