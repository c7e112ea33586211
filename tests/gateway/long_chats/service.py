"""The gateway under test, and the record of what was drawn and which guarantees were broken."""

from collections import Counter
from dataclasses import dataclass, field

from programs import Gateway
from raw_http import Message, send
from testbed.sequences import Violation

from .ledger import File, Ledger


@dataclass
class Service:
    """Uses plain HTTP, because the official client would take most of the test's time."""

    gateway: Gateway
    ledger: Ledger = field(default_factory=Ledger)
    drawn: Counter[str] = field(default_factory=Counter)
    violations: dict[str, Violation] = field(default_factory=dict)

    def require(self, is_kept: object, rule: str, details: object) -> None:
        """Keeps the first violation of each rule and continues, so that one fault hides no other."""
        if not is_kept:
            print(f"VIOLATION: {rule}: {details!s:.200}")
            self.violations.setdefault(rule, Violation(rule, str(details)))

    def send(self, path: str, body: object = None, **options: object) -> Message:
        return send(self.gateway, f"/v1/{path}", body, **options)

    def call(self, path: str, body: object = None, **options: object) -> Message:
        reply = self.send(path, body, **options)
        assert reply.start == 200, (path, reply.body)
        return reply

    def upload(self, text: str, purpose: str, names: dict[str, str]) -> File:
        parts = [f'name="{name}"\r\n\r\n{value}' for name, value in {"purpose": purpose, **names}.items()]
        parts.append(f'name="file"; filename="f"\r\n\r\n{text}')
        form = "".join(f"--end\r\nContent-Disposition: form-data; {part}\r\n" for part in parts) + "--end--\r\n"
        reply = self.call("files", form.encode(), headers={"Content-Type": "multipart/form-data; boundary=end"})
        self.ledger.files.append(File(reply.json["id"], text, purpose, set(names.values())))
        self.drawn["uploads"] += 1
        return self.ledger.files[-1]
