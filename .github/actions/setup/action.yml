name: Set up
description: Installs the programs that .ci/run does not install itself.
runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        # go.mod names the oldest version that works, which lacks the later security fixes.
        go-version: 1.27.x
        check-latest: true
        cache-dependency-path: "**/go.sum"
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
