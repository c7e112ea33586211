"""Tests with stock gRPC clients and proxies, which know nothing of KVKeep but its .proto files."""
