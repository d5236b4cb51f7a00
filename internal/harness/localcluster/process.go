package localcluster

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
)

// Process is a child process that can be started, stopped and killed repeatedly. On Linux, the
// child never outlives its parent, even if the parent is killed. Process is safe for concurrent
// use.
type Process struct {
	// Command returns the program and its arguments.
	Command func() (program string, args []string)
	// LogPath is the file to which the process appends its output.
	LogPath string

	mu     sync.Mutex
	cmd    *exec.Cmd
	exited chan struct{}
	err    error
}

// FoundAtOnce is the environment variable with which tests and benchmarks keep a new node from
// listening for a cluster before it forms its own. Their nodes have fresh addresses.
const FoundAtOnce = "ALMANAC_TEST_FOUND_AT_ONCE"

// Start starts the process if it is down.
func (p *Process) Start() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cmd != nil {
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(p.LogPath), 0o755); err != nil {
		return err
	}
	log, err := os.OpenFile(p.LogPath, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	program, args := p.Command()
	cmd := exec.Command(program, args...)
	cmd.Env = append(os.Environ(), FoundAtOnce+"=1")
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = Attributes()
	if err := cmd.Start(); err != nil {
		log.Close()
		return err
	}
	exited := make(chan struct{})
	p.cmd, p.exited = cmd, exited
	go func() {
		err := cmd.Wait()
		log.Close()
		p.mu.Lock()
		p.cmd, p.err = nil, err
		p.mu.Unlock()
		close(exited)
	}()
	return nil
}

// Running reports whether the process is alive.
func (p *Process) Running() bool { return p.PID() != 0 }

// PID returns the process ID, or 0 if the process is not running.
func (p *Process) PID() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cmd == nil {
		return 0
	}
	return p.cmd.Process.Pid
}

// ExitError returns an *exec.ExitError if the process's last run failed. It returns nil if the
// process exited with status 0, is running, or never ran.
func (p *Process) ExitError() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cmd != nil {
		return nil
	}
	return p.err
}

func (p *Process) signal(s syscall.Signal) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cmd != nil {
		_ = p.cmd.Process.Signal(s)
	}
}

// wait blocks until the process has exited or ctx is done.
func (p *Process) wait(ctx context.Context) error {
	p.mu.Lock()
	exited, running := p.exited, p.cmd != nil
	p.mu.Unlock()
	if !running {
		return nil
	}
	select {
	case <-exited:
		return p.ExitError()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Stop sends SIGTERM and waits for the process to exit. If ctx is done first, Stop kills the
// process.
func (p *Process) Stop(ctx context.Context) error {
	p.signal(syscall.SIGTERM)
	err := p.wait(ctx)
	if ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		p.Kill()
	}
	return err
}

// Kill sends SIGKILL and waits for the process to exit.
func (p *Process) Kill() {
	p.signal(syscall.SIGKILL)
	_ = p.wait(context.Background())
}

// LogTail returns the end of the process's log file, up to the given number of bytes.
func (p *Process) LogTail(bytes int) string {
	b, err := os.ReadFile(p.LogPath)
	if err != nil {
		return err.Error()
	}
	return string(b[max(0, len(b)-bytes):])
}
