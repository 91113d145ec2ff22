apiVersion: v2
name: coffer
description: Self-hosted, encrypted and versioned file storage for teams
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.31.0-0"
keywords:
  - storage
  - encryption
  - raft
annotations:
  licenses: Apache-2.0
