package cli

import "fmt"

// Note prints a remark about valid input to stderr, as text or as a line of JSON.
func (a *App) Note(text string) {
	if a.JSON() {
		a.printJSONMessage(map[string]string{"note": text})
		return
	}
	fmt.Fprintf(a.Err, "note: %s\n", text)
}
