"""Draws an application's habits, and the messages that it sends."""

import base64
import json
import random

from .engine import CONTEXT, CUTS, REFUSES, SILENT, Script
from .ledger import ALIAS, Entry
from .marks import Writer
from .service import Service

PEOPLE = ["ada", "bob", "cy", "dan"]
TOOL = {"type": "function", "name": "look", "parameters": {"type": "object"}}
TOOL_TOKENS = 40
DOCUMENT_FRAME = "<document>\n\n<name>f</name>\n</document>\n"


class Author:
    def __init__(self, rng: random.Random, writer: Writer, service: Service) -> None:
        self.rng = rng
        self.writer = writer
        self.service = service
        self.style = rng.choice(["conversation", "conversation", "previous", "previous", "resent", "dropped"])
        self.resends = self.style in ("resent", "dropped")
        self.remedy = rng.choice(["truncation", "truncation", "compaction", "truncation and compaction"])
        self.word = rng.choice(["and ", "and ", "字,"])
        # These are probabilities for each turn.
        self.notes = rng.choice([0, 0.2, 1])
        self.large = rng.choice([0, 0.1, 0.25])
        self.calls = rng.choice([0, 0.3, 0.8])
        self.rambling = rng.choice([0, 0, 0.3])
        self.naming = rng.choice([0, 0.1, 1])
        self.person = rng.choice(PEOPLE)
        self.first_names = self.names_of(self.person) if self.chance(0.7) else {}
        self.leading = [self.note(rng.randint(20, 80)) for _ in range(rng.randint(0, 2))]
        self.options = {"model": rng.choice([REFUSES, CUTS, SILENT]), "instructions": rng.choice([None, "Be kind."])}
        self.leading_tokens = sum(entry.tokens for entry in self.leading)
        if self.calls:
            self.options["tools"] = [TOOL]
            self.leading_tokens += TOOL_TOKENS
        if "truncation" in self.remedy:
            self.options["truncation"] = "auto"
        if "compaction" in self.remedy:
            threshold = int(CONTEXT * rng.choice([0.5, 0.75, 0.95, 2]))
            self.options["context_management"] = [{"type": "compaction", "compact_threshold": threshold}]

    def __str__(self) -> str:
        return f"{self.style}, notes {self.notes}, large {self.large}, leading {self.leading_tokens}, {self.options}"

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def names_of(self, person: str) -> dict[str, str]:
        both = {"user": person, "safety_identifier": person + ALIAS}
        return self.rng.choice([{"user": person}, {"safety_identifier": person}, both])

    def names(self) -> dict[str, str]:
        """Nothing but the name links a resent history to its user."""
        if self.resends:
            return self.first_names
        if self.chance(0.01):
            return self.names_of(self.rng.choice(PEOPLE))
        return self.names_of(self.person) if self.chance(self.naming) else {}

    def text(self) -> str:
        tokens = self.rng.randint(4, 40)
        if self.chance(self.large):
            share = self.rng.uniform(*self.rng.choice([(0.3, 0.8), (0.8, 1), (0.8, 1), (1, 2.5)]))
            tokens = int(share * (CONTEXT - self.leading_tokens))
            self.service.drawn["large texts"] += 1
        return self.writer.text(tokens, self.word)

    def message(self, role: str, text: str = "") -> Entry:
        text = text or self.text()
        return Entry.of({"role": role, "content": text}, text)

    def note(self, tokens: int) -> Entry:
        return self.message(self.rng.choice(["system", "developer"]), self.writer.text(tokens))

    def document(self) -> Entry:
        # A history with the id of a deleted file could not be resent.
        if self.resends or self.chance(0.2):
            file = None
            text = self.text()
            part = {"filename": "f", "file_data": base64.b64encode(text.encode()).decode()}
        else:
            files = self.service.ledger.files
            if not files or self.chance(0.6):
                uploader = self.names_of(self.person) if self.chance(0.2) else {}
                file = self.service.upload(self.text(), "user_data" if self.chance(0.8) else "assistants", uploader)
            else:
                file = self.rng.choice(files[-4:])
            text = file.text
            part = {"file_id": file.id}
        return Entry.of({"role": "user", "content": [{"type": "input_file", **part}]}, DOCUMENT_FRAME + text, file)

    def question(self) -> Entry:
        return self.document() if self.chance(0.15) else self.message("user")

    def result(self, call: str) -> Entry:
        text = self.text()
        self.service.drawn["tool results"] += 1
        return Entry.of({"type": "function_call_output", "call_id": call, "output": text}, text)

    def turn(self, calls: tuple[str, ...], is_first: bool) -> list[Entry]:
        # A user can interrupt an agent, whose calls then never get results.
        entries = [self.result(call) for call in calls] if calls and self.chance(0.95) else [self.question()]
        if self.chance(self.notes):
            note = self.note(self.rng.randint(20, 160))
            entries.insert(len(entries) if is_first or self.chance(0.3) else 0, note)
        return entries

    def script(self, longest: int) -> Script:
        """Draws an answer of at most `longest` tokens."""
        script = Script(random.Random(self.rng.random()), self.rambling)
        tokens = self.rng.randint(20, longest if self.chance(0.4) else 40) - 4
        if self.chance(self.calls):
            count = self.rng.randint(1, 2)
            for _ in range(count):
                name = "call_" + self.writer.mark().strip("#")
                script.calls[name] = json.dumps({"q": self.writer.text(max(4, tokens // count - 8))})
            tokens = 4
        script.answer = self.writer.text(tokens)
        return script
