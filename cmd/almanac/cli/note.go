package cli

import (
	"encoding/json"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/printable"
)

// Note prints a remark about valid input to stderr, as text or as a line of JSON.
func (a *App) Note(text string) {
	if a.JSON() {
		line, _ := json.Marshal(map[string]string{"note": text}) // encoding strings never fails
		fmt.Fprintf(a.Err, "%s\n", printable.JSON(line))
		return
	}
	fmt.Fprintf(a.Err, "note: %s\n", text)
}
