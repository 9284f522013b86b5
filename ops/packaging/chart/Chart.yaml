apiVersion: v2
name: tidepool
description: Agent sandboxes that survive the death of their host
# ops/package writes the release's number here.
version: 0.0.0
appVersion: 0.0.0
kubeVersion: ">=1.28.0-0"
