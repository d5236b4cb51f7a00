// Command unnamed reads the breaks that buf and apidiff have reported, one on each line, and fails
// unless the changelog names all of them. Its argument is the path of the changelog.
package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/almanacdb/almanac/internal/test/compat"
)

func main() {
	err := run(os.Args[1:], os.Stdin)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(args []string, in io.Reader) error {
	if len(args) != 1 {
		return errors.New("usage: unnamed CHANGELOG <BREAKS")
	}
	named, err := compat.ReadNamedBreaks(args[0])
	if err != nil {
		return err
	}
	report, err := io.ReadAll(in)
	if err != nil {
		return err
	}
	unnamed := named.Unnamed(string(report))
	if len(unnamed) > 0 {
		return fmt.Errorf("these changes break programs, and the section %q of %s does not name them:\n%s",
			compat.UpgradeSection(), args[0], strings.Join(unnamed, "\n"))
	}
	return nil
}
