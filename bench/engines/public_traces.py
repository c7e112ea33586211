"""The public traces of docs/getting-started/planning.md, which are not part of the repository."""

import os
import sys
from pathlib import Path


def public_trace(name: str) -> Path:
    """Returns a file of the folder in KVKEEP_TRACES, which is absolute or relative to the repository."""
    folder = os.environ.get("KVKEEP_TRACES")
    file = Path(__file__).resolve().parents[2] / (folder or "") / f"{name}.jsonl.zst"
    if not (folder and file.is_file()):
        sys.exit(f"set KVKEEP_TRACES to a folder with {file.name} (docs/getting-started/planning.md#public-traces)")
    return file
