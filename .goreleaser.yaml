# `goreleaser release --snapshot --clean` builds the archives and Debian packages into dist/.
# ops/package/build adds the other files of a release.
version: 2
project_name: almanac

before:
  hooks:
    - ops/package/prepare {{ .Version }}

env: [CGO_ENABLED=0]

builds:
  - main: ./cmd/almanac
    flags: [-trimpath, -buildvcs=true]
    ldflags: [-s] # the version and the commit come from Go's build information
    goos: [linux, darwin, windows]
    goarch: [amd64, arm64]

archives:
  - files:
      - LICENSE
      - README.md
      - {src: bin/THIRD_PARTY_LICENSES, strip_parent: true}
      - {src: bin/completions/*, dst: completions, strip_parent: true}
    format_overrides:
      - {goos: windows, formats: [zip]}

checksum:
  name_template: checksums.txt

snapshot:
  # Later commits must sort higher, or apt would take an upgrade for a downgrade.
  version_template: >-
    {{ if or .Major .Minor }}{{ .RawVersion }}+{{ .CommitTimestamp }}
    {{- else }}0.0.{{ .CommitTimestamp }}+{{ .ShortCommit }}{{ end }}

nfpms:
  - formats: [deb]
    description: |-
      Distributed key-value store with a built-in event scheduler
      Almanac replicates keys and scheduled events over a cluster of nodes. One
      transaction can change both. This package has the server and its command line.
    maintainer: The Almanac authors
    license: Apache-2.0
    section: database
    dependencies: [passwd]
    recommends: [ca-certificates]
    contents:
      - {src: ops/package/almanac.yaml, dst: /etc/almanac/almanac.yaml, type: config|noreplace}
      - {src: ops/package/almanac.service, dst: /usr/lib/systemd/system/almanac.service}
      - {src: ops/package/backup.env, dst: /etc/almanac/backup.env, type: config|noreplace, file_info: {mode: 0600}}
      - {src: ops/package/almanac-backup.service, dst: /usr/lib/systemd/system/almanac-backup.service}
      - {src: bin/completions/almanac.bash, dst: /usr/share/bash-completion/completions/almanac}
      - {src: bin/completions/almanac.zsh, dst: /usr/share/zsh/vendor-completions/_almanac}
      - {src: bin/completions/almanac.fish, dst: /usr/share/fish/vendor_completions.d/almanac.fish}
      - {src: ops/package/copyright, dst: /usr/share/doc/almanac/copyright}
      - {src: bin/*.gz, dst: /usr/share/doc/almanac/}
    scripts:
      postinstall: ops/package/postinst
      preremove: ops/package/prerm
      postremove: ops/package/postrm

changelog: {disable: true}
release: {disable: true}
