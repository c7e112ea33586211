"""vLLM's engine core, the connectors and kvkeepd at the pace of a simulated H100. docs/benchmarks.md has the method.

`cases` runs a function in a process of its own, in which a `rig.Rig` starts a server and engines. `cli` compares
the stores with one engine, and `host_run` with eight.

The server runs without compression, scrubbing, warming and io_uring. Time limits in Rust and the eviction policy follow
the real clock, and thread pools the real cores, so runs differ, especially those that use the disk.
"""
