package cli

import (
	"strings"

	"charm.land/lipgloss/v2"
	"github.com/charmbracelet/x/term"
)

// Frame replaces the contents of the terminal with the given lines, truncated to fit. It reads no
// keyboard input, and leaves the terminal in its normal mode. The last output therefore remains
// visible after the program exits.
func (a *App) Frame(lines []string) error {
	width, height := 80, 24
	if f := terminal(a.Out); f != nil {
		if w, h, err := term.GetSize(f.Fd()); err == nil {
			width, height = w, h
		}
	}
	_, err := Unescaped(a.Out).Write([]byte(frame(lines, width, height)))
	return err
}

// frame returns the text and escape sequences that replace the screen's contents with the given
// lines. It leaves the last row free for the shell prompt.
func frame(lines []string, width, height int) string {
	const home, clearLine, clearRest = "\x1b[H", "\x1b[K\n", "\x1b[J"
	var b strings.Builder
	b.WriteString(home)
	for _, line := range lines[:min(len(lines), max(height-1, 0))] {
		b.WriteString(lipgloss.NewStyle().MaxWidth(width).Render(escapeControls(line)) + clearLine)
	}
	return b.String() + clearRest
}

// Lines formats records as an aligned table, and returns the table's lines. Pass the result to
// App.Frame to display it.
func Lines(records []*Record) []string {
	if len(records) == 0 {
		return nil
	}
	var b strings.Builder
	writeAlignedTable(&b, records)
	return strings.Split(strings.TrimSuffix(b.String(), "\n"), "\n")
}
