apiVersion: v2
name: kvkeep
description: A persistent, shared KV cache for LLM inference engines
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.26.0-0"
