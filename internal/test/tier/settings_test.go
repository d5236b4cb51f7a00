package tier

import (
	"flag"
	"os"
	"testing"
)

func TestEnabledRejectsOtherValues(t *testing.T) {
	t.Setenv("ALMANAC_FULL", "true")
	defer func() {
		if recover() == nil {
			t.Error("the value was accepted")
		}
	}()
	Enabled("ALMANAC_FULL")
}

func TestClearEnvironmentKeepsOnlyTestVariables(t *testing.T) {
	for name, want := range map[string]string{
		"ALMANAC_JOIN": "", "ALMANAC_PEER": "", "ALMANAC_CERTS": "", "ALMANAC_PEERS": "1", "ALMANAC_CHAOS_WORK": "1",
		"OTEL_EXPORTER_OTLP_PROTOCOL": "",
	} {
		t.Setenv(name, "1")
		if ClearEnvironment(); os.Getenv(name) != want {
			t.Errorf("%s is %q, want %q", name, os.Getenv(name), want)
		}
	}
}

// outcome records whether a test was skipped or failed.
type outcome struct {
	testing.TB
	result string
}

func (o *outcome) Skipf(string, ...any)  { o.result = "skipped" }
func (o *outcome) Fatalf(string, ...any) { o.result = "failed" }

func TestProgramSkipsOnlyIfTheVariableIsUnset(t *testing.T) {
	t.Setenv("EMPTY", "")
	t.Setenv("FOUND", "/bin/program")
	for variable, want := range map[string]string{"NEVER_SET": "skipped", "EMPTY": "failed", "FOUND": ""} {
		o := &outcome{TB: t}
		if Program(o, variable, "a hint"); o.result != want {
			t.Errorf("%s: got %q, want %q", variable, o.result, want)
		}
	}
}

func TestNeedRootFailsForRoot(t *testing.T) {
	o := &outcome{TB: t}
	NeedRoot(o, "mount", os.ErrPermission)
	if want := map[bool]string{true: "failed", false: "skipped"}[os.Geteuid() == 0]; o.result != want {
		t.Errorf("got %q, want %q", o.result, want)
	}
}

var protocol = ProtocolFlag("raft", "an example")

func TestProtocolFlagRejectsUnknownProtocol(t *testing.T) {
	value := flag.Lookup("protocol").Value
	if err := value.Set("chian"); err == nil {
		t.Error("an unknown protocol was accepted")
	}
	if err := value.Set("chain"); err != nil || *protocol != "chain" {
		t.Errorf("got %q, %v", *protocol, err)
	}
}
