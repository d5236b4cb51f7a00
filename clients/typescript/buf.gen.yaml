version: v2
clean: true
inputs:
  - directory: api
    paths: [api/almanac]
plugins:
  - local: protoc-gen-es
    out: clients/typescript/src/gen
    opt: [target=ts, import_extension=js]
