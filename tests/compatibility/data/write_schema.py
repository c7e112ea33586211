"""Writes databases with what a migration must handle: branches, deleted texts, and files without a named user.

write_gateway.py does so for each release from 0.5.0 on. For programs with schema 1, the command is:

KVKEEP_PROGRAMS=PROGRAMS ops/dev/run --script tests/compatibility/data/write_schema.py tests/compatibility/schemas/1
"""

import json
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "gateway"))

from databases import Database, Postgres, Sqlite
from packing import pack
from plain_api import serving
from regenerating import chat
from scripted_engine import ScriptedEngine
from test_file_owners import store_uses
from test_released import last_prompt


def write(database: Database, protection: str, folder: Path, output: Path) -> None:
    flags = ["--response-ttl", "36500days"]
    if protection == "encrypted":
        (folder / "master-key").touch(0o600)
        (folder / "master-key").write_text("0123456789abcdef" * 4 + "\n")
        flags += ["--key-file", folder / "master-key"]
    with ScriptedEngine() as engine, serving(engine, database, *flags) as api:
        *_, previous, last = chat(api, 26, resends=False, user="cy")
        history = api.listed(f"responses/{last['id']}/input_items")
        again = [{"input": history, "user": "cy"}, {"input": history[-1:], "previous_response_id": previous["id"]}]
        expected = {"prompt": last_prompt(engine), "regenerations": again, "export": api.export("cy")}
        for size in (5000, 50_000, 400_000):
            api.delete(f"files/{api.upload('x' * size)}")
        expected["own"], expected["others"] = store_uses(api)
        # This empties SQLite's log.
        api.delete("users/nobody")
    (folder / "expected.json").write_text(json.dumps(expected))
    database.write_to(folder / "database")
    pack(folder, output / f"{database.kind}-{protection}.tar.gz")


def write_all(output: Path) -> None:
    output.mkdir(exist_ok=True)
    with Postgres() as postgres:
        for kind in ("plain", "encrypted"):
            for each in (Sqlite(postgres.temporary_folder()), postgres.new_database()):
                with tempfile.TemporaryDirectory() as temporary:
                    write(each, kind, Path(temporary), output)


if __name__ == "__main__":
    write_all(Path(sys.argv[1]).resolve())
