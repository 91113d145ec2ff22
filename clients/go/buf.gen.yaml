# Generates the gRPC stubs as a package of this module.
version: v2
managed:
  enabled: true
  override:
    - file_option: go_package
      value: coffer-files-example/coffer/v1;cofferv1
plugins:
  - local: [go, tool, protoc-gen-go]
    out: .
    opt: module=coffer-files-example
  - local: [go, tool, protoc-gen-go-grpc]
    out: .
    opt: module=coffer-files-example
inputs:
  - directory: ../../proto
    paths: [../../proto/coffer/v1/files.proto]
