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
	} {
		t.Setenv(name, "1")
		if ClearEnvironment(); os.Getenv(name) != want {
			t.Errorf("%s is %q, want %q", name, os.Getenv(name), want)
		}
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
