"""`kvkeep check`: tests and measures a machine with GPUs, and writes one archive.

`command` runs each of the `steps` in a process of its own, so that a crash or a hang in the driver costs only that
step. A step appends its trials and figures to a file (`job`), from which `report` writes the verdict.

Only `device`, and the modules that use it, import PyTorch.
"""
