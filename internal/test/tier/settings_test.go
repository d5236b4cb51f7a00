package tier

import (
	"flag"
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
