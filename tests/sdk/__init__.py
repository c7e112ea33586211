"""Random sequences of the Python SDK, which open and close namespaces and move blocks while their server fails.

`rounds` runs a server and disturbs it, `worker` is the process of its clients, `sequence` one client, and `memories` its memory.
They use only what release 0.5.0 has, so that tests/compatibility/old-package can run them with that package.
"""
