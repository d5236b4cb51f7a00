package cli

import (
	"os"
	"strings"

	"charm.land/lipgloss/v2"
	"github.com/charmbracelet/x/term"
)

// Frame shows lines in a terminal in place of what was there, as far as they fit. It reads no keys:
// so the terminal stays in its usual mode, and the last frame stays when the command ends.
func (a *App) Frame(lines []string) error {
	width, height := 80, 24
	if r, ok := a.Out.(*stdoutWriter); ok {
		if f, ok := r.to.(*os.File); ok {
			if w, h, err := term.GetSize(f.Fd()); err == nil {
				width, height = w, h
			}
		}
	}
	_, err := a.Out.Write([]byte(frame(lines, width, height)))
	return err
}

// frame goes to the first line, and leaves nothing of what was there. The last line stays free, for
// the prompt.
func frame(lines []string, width, height int) string {
	const home, clearLine, clearRest = "\x1b[H", "\x1b[K\n", "\x1b[J"
	var b strings.Builder
	b.WriteString(home)
	for _, line := range lines[:min(len(lines), max(height-1, 0))] {
		b.WriteString(lipgloss.NewStyle().MaxWidth(width).Render(line) + clearLine)
	}
	return b.String() + clearRest
}

// Lines returns a table with aligned columns, for a frame.
func Lines(records []*Record) []string {
	if len(records) == 0 {
		return nil
	}
	var b strings.Builder
	writeAlignedTable(&b, records)
	return strings.Split(strings.TrimSuffix(b.String(), "\n"), "\n")
}
