"""Exports, erases and deletes, and compares what the database then holds with the ledger."""

import base64
import json
import random
from dataclasses import dataclass

from databases import Database

from .ledger import File, Ledger, Thread, marks_of
from .marks import marks_in
from .service import Service

LARGEST_FILE = 200_000


@dataclass
class Keeper:
    rng: random.Random
    service: Service
    database: Database

    def erase(self, name: str) -> None:
        print("erases", name)
        service = self.service
        ledger = service.ledger
        own = self.export(name)
        service.call(f"users/{name}", method="DELETE")
        service.drawn["erasures"] += 1
        left = {file["id"] for file in service.call("files").json["data"]}
        for file in ledger.files:
            if file.id in left:
                service.require(file not in own.files, "an erasure leaves the user's file", describe(file, name))
            else:
                service.require(file in own.files, "an erasure takes another's file", describe(file, name))
            file.uses = [(names, thread) for names, thread in file.uses if name not in names | thread.names]
        ledger.files = [file for file in ledger.files if file.id in left]
        ledger.threads = [thread for thread in ledger.threads if thread not in own.threads]
        for response in own.responses()[-3:]:
            service.require(service.send(f"responses/{response}").start == 404, "an erased response is served", name)
        self.audit()
        # PostgreSQL's files keep deleted rows until their space is reused.
        if self.database.kind == "sqlite":
            traces = marks_in(self.database.everything()) - ledger.marks()
            service.require(not traces, "erased text stays in the file", sorted(traces))

    def export(self, name: str) -> Ledger:
        """Returns what belongs to the user."""
        require = self.service.require
        body = self.service.call(f"users/{name}/export").body
        lines = [json.loads(line) for line in body.splitlines()]
        own = Ledger([thread for thread in self.service.ledger.threads if name in thread.names])
        wrong = marks_in(body) ^ own.marks()
        require(not wrong, "an export has other messages than the user's", f"{name}: {sorted(wrong)}")
        responses = [line["id"] for line in lines if line["object"] == "response"]
        require(sorted(responses) == sorted(own.responses()), "an export has other responses than the user's", name)
        files = {line["id"]: base64.b64decode(line["file_data"]).decode() for line in lines if line["object"] == "file"}
        for file in self.service.ledger.files:
            belongs = file.belongs_to(name)
            if belongs or (belongs is None and file.id in files):
                own.files.append(file)
                require(files.get(file.id) == file.text, "an export lacks the user's file", describe(file, name))
            else:
                require(file.id not in files, "an export has another's file", describe(file, name))
        return own

    def delete_thread(self, thread: Thread) -> None:
        print("deletes a thread with", max(marks_of(thread.points[-1].entries), default="nothing"))
        self.read_back(thread)
        paths = [f"responses/{point.response}" for point in thread.points]
        self.rng.shuffle(paths)
        for path in [f"conversations/{thread.conversation}"] if thread.conversation else paths:
            self.service.call(path, method="DELETE")
        self.service.ledger.threads.remove(thread)
        self.service.drawn["deleted threads"] += 1

    def delete_file(self, file: File) -> None:
        self.service.call(f"files/{file.id}", method="DELETE")
        self.service.ledger.files.remove(file)

    def read_back(self, thread: Thread) -> None:
        """A history stays whole, whatever was cut, summarized, or deleted from the threads that shared it."""
        last = thread.points[-1]
        path = f"conversations/{thread.conversation}/items"
        output = []
        if not thread.conversation:
            path = f"responses/{last.response}/input_items"
            output = self.service.call(f"responses/{last.response}").json["output"]
        page = self.service.call(f"{path}?order=asc&limit=100").json
        items = page["data"]
        while page["has_more"]:
            page = self.service.call(f"{path}?order=asc&limit=100&after={page['last_id']}").json
            items += page["data"]
        found = [marks_in(item) for item in items + output]
        expected = [entry.marks for entry in last.entries]
        self.service.require(found == expected, "a stored history has changed", f"{found} instead of {expected}")

    def audit(self) -> None:
        require = self.service.require
        stored = marks_in(b"".join(self.database.texts()))
        expected = self.service.ledger.marks()
        require(stored <= expected, "deleted text is still stored", sorted(stored - expected))
        require(stored >= expected, "acknowledged text is lost", sorted(expected - stored))
        rows = self.database.count("items")
        items = len(self.service.ledger.entries())
        require(rows <= items, "regenerated answers copy their history", f"{rows} rows for {items} items")

    def delete_everything(self) -> None:
        ledger = self.service.ledger
        while ledger.threads:
            self.delete_thread(self.rng.choice(ledger.threads))
        while ledger.files:
            self.delete_file(ledger.files[-1])
        self.audit()
        self.service.require(not self.database.count("threads"), "deleted threads keep their rows", "at the end")

    def check_reuse(self) -> None:
        """Files of different sizes, each deleted before the next arrives, need only the space of one."""
        before = self.space()
        for _ in range(8):
            text = self.rng.randbytes(self.rng.randint(LARGEST_FILE // 3, LARGEST_FILE) // 2).hex()
            self.delete_file(self.service.upload(text, "user_data", {}))
        growth = self.space() - before
        self.service.require(growth < 2 * LARGEST_FILE, "deleted space is not reused", f"{growth} more bytes")

    def space(self) -> int:
        """PostgreSQL decides itself when it reuses the space of deleted rows, so only its live ones count."""
        return self.database.size() if self.database.kind == "sqlite" else sum(map(len, self.database.texts()))


def describe(file: File, name: str) -> str:
    uses = [f"{sorted(names)} in a thread of {sorted(thread.names)}" for names, thread in file.uses]
    return f"for {name}, {file.purpose} uploaded by {sorted(file.uploader)} and used by {uses}"
