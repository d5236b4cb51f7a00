// Skips the tests and suites whose names are lines of $ALMANAC_SKIPPED_TESTS. Node 20 has no
// --test-skip-pattern, and its --test-name-pattern cannot exclude a test whose parent matches.
const runner = require("node:test");

const skipped = process.env.ALMANAC_SKIPPED_TESTS.split("\n");

for (const name of ["describe", "it", "test"]) {
  runner[name] = new Proxy(runner[name], {
    apply: (declare, _, args) => (skipped.includes(args[0]) ? declare.skip(args[0]) : declare(...args)),
  });
}
require("node:module").syncBuiltinESMExports();
