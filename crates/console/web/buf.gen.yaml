version: v2
clean: true
inputs:
  - directory: ../../../proto
    paths: [../../../proto/coffer/v1]
plugins:
  - local: protoc-gen-es
    out: src/gen
    opt: target=ts
