package tier

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
)

// Enabled reports whether an environment variable that selects tests is 1. It panics on a value
// such as "true", because the run would otherwise skip the requested tests and pass.
func Enabled(variable string) bool {
	value := os.Getenv(variable)
	if value != "" && value != "0" && value != "1" {
		panic(fmt.Sprintf("%s must be 0 or 1, not %q", variable, value))
	}
	return value == "1"
}

// testVariable matches the variables that configure tests, and not the product.
var testVariable = regexp.MustCompile(`^ALMANAC_(CHAOS|COST|E2E|FAIR|FULL|JAEGER|KUBE|LOAD|MUTATION|OUTBOX|` +
	`PEERS|PICTURES|POWER|PROMETHEUS|RABBITMQ|SLOW|TEST|WEED)[_=]`)

// ClearEnvironment removes the settings of the almanac command and of OpenTelemetry from the
// environment. They would make tests fail, or connect a test's node to the developer's own cluster
// or collector. Call it in TestMain of a package that runs commands or exports traces.
func ClearEnvironment() {
	for _, variable := range os.Environ() {
		if strings.HasPrefix(variable, "ALMANAC_") && !testVariable.MatchString(variable) ||
			strings.HasPrefix(variable, "OTEL_") {
			name, _, _ := strings.Cut(variable, "=")
			_ = os.Unsetenv(name)
		}
	}
}

// ProtocolFlag defines the flag -protocol, which accepts only the name of a replication protocol.
func ProtocolFlag(value, usage string) *string {
	flag.Var((*protocolValue)(&value), "protocol", usage)
	return &value
}

type protocolValue string

func (p *protocolValue) String() string { return string(*p) }

func (p *protocolValue) Set(name string) error {
	if name != "raft" && name != "chain" {
		return errors.New("must be raft or chain")
	}
	*p = protocolValue(name)
	return nil
}

// Program returns the location of another program from an environment variable. If the variable is
// not set, it skips the test and shows the hint. If it is empty, a script has failed to find the
// program, so the test fails.
func Program(t testing.TB, variable, hint string) string {
	t.Helper()
	path, set := os.LookupEnv(variable)
	if !set {
		t.Skipf("%s is not set: %s", variable, hint)
	} else if path == "" {
		t.Fatalf("%s is empty: %s", variable, hint)
	}
	return path
}

// NeedRoot reports the error of an operation that only root may perform. It skips the test for
// other users. For root, as in a container with few capabilities, the test fails, because no other
// run would make up for it.
func NeedRoot(t testing.TB, operation string, err error) {
	t.Helper()
	switch {
	case err == nil:
	case os.Geteuid() == 0:
		t.Fatalf("cannot %s, even as root: %v", operation, err)
	default:
		t.Skipf("only root can %s: %v", operation, err)
	}
}
