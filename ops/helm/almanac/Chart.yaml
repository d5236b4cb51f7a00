apiVersion: v2
name: almanac
description: Distributed key-value store with a built-in event scheduler
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
annotations:
  licenses: Apache-2.0
