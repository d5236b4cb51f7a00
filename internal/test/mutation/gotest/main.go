// Command gotest runs `go test` on a build that contains the mutations of package mutation. Run it
// in the root of the repository. It passes all its arguments to `go test`:
//
//	go run ./internal/test/mutation/gotest -run Mutation ./internal/statemachine/chain
package main

import (
	"fmt"
	"os"
	"os/exec"
	"os/signal"

	"github.com/almanacdb/almanac/internal/test/mutation"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "gotest:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	// The terminal sends an interrupt to `go test` too. Outlive it, to delete the overlay.
	signal.Notify(make(chan os.Signal, 1), os.Interrupt)
	dir, err := os.MkdirTemp("", "almanac-mutation-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	overlay, err := mutation.Overlay(".", dir)
	if err != nil {
		return err
	}
	// Mutated code is wrong on purpose, so it is not vetted.
	test := exec.Command("go", append([]string{"test", "-overlay", overlay, "-vet=off"}, args...)...)
	test.Stdout, test.Stderr = os.Stdout, os.Stderr
	return test.Run()
}
