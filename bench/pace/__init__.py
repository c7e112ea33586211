"""vLLM's engine core, the connectors and kvkeepd at the pace of a simulated H100. docs/benchmarks.md has the method.

`cases` runs a function in a process of its own, in which a `rig.Rig` starts a server and engines.
"""
