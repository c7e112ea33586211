"""A gateway with a database and without KVKeep, and a client that is cheap enough for thousands of requests."""

import base64
import contextlib
import json
from collections.abc import Iterator

from databases import Database
from programs import DIRECT, Gateway, http
from scripted_engine import MODEL, ScriptedEngine


class PlainApi:
    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway

    def call(self, path: str, body: object = None, **options: object) -> dict:
        status, reply = http(f"{self.gateway.url}/{path}", body, **options)
        assert status == 200, (status, reply)
        return reply

    def status(self, path: str, body: object = None, method: str | None = None) -> int:
        return http(f"{self.gateway.url}/{path}", body, method=method)[0]

    def delete(self, path: str) -> dict:
        return self.call(path, method="DELETE")

    def ask(self, sent: str | list[dict], after: dict | None = None, **fields: object) -> dict:
        previous = after and after["id"]
        return self.call("responses", {"model": MODEL, "input": sent, "previous_response_id": previous} | fields)

    def conversation(self, **fields: object) -> str:
        return self.call("conversations", fields)["id"]

    def upload(self, text: str, purpose: str = "user_data", **fields: str) -> str:
        parts = ({"purpose": purpose, "file": text} | fields).items()
        form = "".join(f'--end\r\nContent-Disposition: form-data; name="{n}"\r\n\r\n{value}\r\n' for n, value in parts)
        headers = {"Content-Type": "multipart/form-data; boundary=end"}
        return self.call("files", f"{form}--end--\r\n".encode(), headers=headers)["id"]

    def listed(self, path: str, order: str = "asc", limit: int = 100) -> list[dict]:
        first = f"{path}?order={order}&limit={limit}"
        pages = [self.call(first)]
        while pages[-1]["has_more"]:
            pages.append(self.call(f"{first}&after={pages[-1]['last_id']}"))
        return [item for page in pages for item in page["data"]]

    def export(self, user: str) -> list[dict]:
        with DIRECT.open(f"{self.gateway.url}/users/{user}/export") as reply:
            return list(map(json.loads, reply))


@contextlib.contextmanager
def serving(engine: ScriptedEngine, database: Database, *flags: object) -> Iterator[PlainApi]:
    with Gateway(engine.url, "unix:/nothing", *database.flags, *flags) as gateway:
        yield PlainApi(gateway)


def files_in(export: list[dict]) -> list[str]:
    return [base64.b64decode(line["file_data"]).decode() for line in export if line["object"] == "file"]


def texts_of(items: list[dict]) -> list[str]:
    return [item["content"][0]["text"] for item in items]
