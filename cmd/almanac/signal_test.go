package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/tier"
)

// stubborn is the environment variable that makes the test binary a command that ignores the
// first signal.
const stubborn = "ALMANAC_TEST_STUBBORN"

func TestMain(m *testing.M) {
	if os.Getenv(stubborn) != "" {
		os.Exit(untilSignal(func(ctx context.Context) int {
			fmt.Println("ready")
			<-ctx.Done()
			fmt.Println("told")
			<-make(chan int)
			return 0
		}))
	}
	tier.ClearEnvironment()
	_ = os.Setenv("TZ", "UTC") // commands print times in the local zone
	time.Local = time.UTC
	// This is the address of newShell's server. Parallel tests may not set it themselves.
	_ = os.Setenv("ALMANAC_ENDPOINTS", "a:1")
	tier.MostlyWaiting()
	os.Exit(m.Run())
}

func TestSecondSignalExitsImmediately(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("Windows knows no SIGTERM")
	}
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), stubborn+"=1")
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = cmd.Process.Kill() }()
	lines := bufio.NewScanner(out)
	for _, want := range []string{"ready", "told"} {
		if !lines.Scan() || lines.Text() != want {
			t.Fatalf("it says %q, not %q", lines.Text(), want)
		}
		if err := cmd.Process.Signal(syscall.SIGTERM); err != nil {
			t.Fatal(err)
		}
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	again := time.NewTicker(50 * time.Millisecond) // the process may still be handling the first one
	defer again.Stop()
	for end := time.After(20 * time.Second); ; {
		select {
		case err := <-ended:
			if s, ok := cmd.ProcessState.Sys().(syscall.WaitStatus); !ok || !s.Signaled() ||
				s.Signal() != syscall.SIGTERM {
				t.Errorf("it ended with %v", err)
			}
			return
		case <-again.C:
			_ = cmd.Process.Signal(syscall.SIGTERM)
		case <-end:
			t.Fatal("it goes on")
		}
	}
}
