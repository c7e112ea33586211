"""The place of a sequence's archive, and what can happen to its objects."""

import hashlib
from dataclasses import dataclass, field
from pathlib import Path


@dataclass(frozen=True)
class Storage:
    """A folder, or a path in a bucket of MinIO, which keeps each object in a subfolder of `files` with its name."""

    url: str
    files: Path
    variables: dict = field(default_factory=dict)

    def below(self, name):
        return Storage(f"{self.url}/{name}", self.files / name, self.variables)

    def objects(self, session):
        """Returns the objects of a session, oldest first. docs/reference/formats.md describes their names."""
        folder = hashlib.sha256(len(session).to_bytes(8, "little") + session.encode()).hexdigest()[:32]
        return sorted(self.files.glob(f"v1/*/sessions/{folder}/*"), key=lambda path: int(path.name.split("-")[1]))

    def hide(self, objects):
        for path in objects:
            path.rename(self.files / path.name)

    def put_back(self, objects):
        for path in objects:
            path.parent.mkdir(parents=True, exist_ok=True)
            (self.files / path.name).rename(path)
