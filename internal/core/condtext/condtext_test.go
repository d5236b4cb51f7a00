package condtext

import (
	"fmt"
	"reflect"
	"strings"
	"testing"
)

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
