"""Plays one conversation, and checks what truncation and compaction guarantee for each of its turns."""

from dataclasses import replace

from .author import Author
from .engine import CONTEXT, SILENT, Script, SmallEngine
from .ledger import Entry, Point, Thread, marks_of
from .marks import marks_in

FRAME_TOKENS = 24
"""For the instructions of the request, and the tags around a developer's message."""
CALL_TOKENS = 50
"""Results are only valid after a question and their calls, however much those are shortened."""
REMINDER_TOKENS = 64
"""What a summary, an agent's task or a call may take from the room for the answer."""
USUAL_ANSWER = CONTEXT // 8
"""The room that a request without a usable `max_output_tokens` can expect."""


class Chat:
    def __init__(self, number: int, author: Author, engine: SmallEngine) -> None:
        self.name = f"chat {number}"
        self.author = author
        self.engine = engine
        self.service = author.service
        self.steps_left = author.rng.choice([12, 16, 20, 40])
        self.path = [Point()]
        self.inputs: dict[Point, list[Entry]] = {}
        self.service.drawn["conversations"] += 1
        print(f"{self.name}: {author}")
        if author.style == "conversation":
            body = {"items": [entry.item for entry in author.leading], **author.first_names}
            thread = Thread(set(author.first_names.values()), self.service.call("conversations", body).json["id"])
            self.record(thread, author.leading)

    def is_stored(self, point: Point) -> bool:
        return point.thread is None or point.thread in self.service.ledger.threads

    def is_over(self) -> bool:
        return not self.steps_left or not self.is_stored(self.path[-1])

    def step(self) -> None:
        self.steps_left -= 1
        point = self.path[-1]
        draw = self.author.rng.random()
        if point.response and draw < 0.12:
            self.regenerate()
        elif point.response and draw < 0.15:
            self.ask([])
        elif not point.calls and 0.15 <= draw < 0.2:
            self.import_turn()
        else:
            self.ask(self.author.turn(point.calls, is_first=not point.response))

    def regenerate(self) -> None:
        """Repeats or edits an earlier turn, and continues from either version."""
        path = self.path
        index = max(1, len(path) - self.author.rng.choice([1, 1, 1, 2, 8]))
        source = path[index - 1]
        if not source.response or not self.is_stored(source):
            return
        turn = [replace(entry) for entry in self.inputs.get(path[index], ())]
        if not turn or any(entry.file for entry in turn) or self.author.chance(0.3):
            turn = self.author.turn(source.calls, is_first=False)
        self.service.drawn["regenerations"] += 1
        self.path = path[:index]
        self.ask(turn)
        if len(self.path) == index or self.author.chance(0.8 if path[-1].thread.conversation else 0.2):
            self.path = path

    def import_turn(self) -> None:
        """Adds a question and an answer that no engine has had to accept."""
        earlier = (self.author.question(), self.author.message("assistant"))
        thread = self.next_thread()
        if not thread.conversation:
            return self.ask(self.author.turn((), is_first=False), earlier)
        names = self.author.names()
        self.service.call(f"conversations/{thread.conversation}/items", {"items": [e.item for e in earlier], **names})
        print(f"{self.name}: adds {[entry.tokens for entry in earlier]} {names}")
        thread.names.update(names.values())
        if file := earlier[0].file:
            file.uses.append((set(names.values()), thread))
        return self.record(thread, list(earlier))

    def next_thread(self) -> Thread:
        point = self.path[-1]
        if not point.thread:
            return Thread(set())
        return point.thread if point is point.thread.points[-1] else Thread(set(point.thread.names))

    def resent(self) -> tuple[Entry, ...]:
        """A client may drop all that precedes a compaction."""
        entries = self.path[-1].entries
        last = max((n for n, entry in enumerate(entries) if entry.item.get("type") == "compaction"), default=0)
        return entries[last:] if self.author.style == "dropped" else entries

    def ask(self, turn: list[Entry], earlier: tuple[Entry, ...] = ()) -> None:
        """An empty turn asks for a compaction."""
        author = self.author
        point = self.path[-1]
        thread = self.next_thread()
        names = author.names() if point.thread else author.first_names
        new = [*([] if point.thread else author.leading), *earlier, *turn]
        limit = author.rng.choice([None, None, 60, CONTEXT // 3, 4 * CONTEXT]) if turn else None
        script = self.engine.script = author.script(limit if limit and limit < CONTEXT else USUAL_ANSWER)
        body = {**author.options, **names, "max_output_tokens": limit, "stream": author.chance(0.2)}
        body["input"] = [entry.item for entry in new] or [{"type": "compaction_trigger"}]
        if author.resends:
            body["input"][:0] = [entry.item for entry in self.resent()]
        elif thread.conversation:
            body["conversation"] = thread.conversation
        else:
            body["previous_response_id"] = point.response
        for file in (entry.file for entry in new if entry.file):
            file.uses.append((set(names.values()), thread))

        reply = self.service.send("responses", body)
        response = reply.events[-1]["response"] if body["stream"] and reply.start == 200 else reply.json
        sizes = [(entry.item.get("role", "tool"), entry.tokens) for entry in new]
        label = f"{self.name}, turn {len(self.path)}: {sizes} {names}, answer {script.tokens} of {limit}"
        print(label, response["error"] or [(item["type"], item.get("status")) for item in response["output"]])
        label += f" ({author})"
        self.service.drawn["turns"] += 1
        if error := response["error"]:
            self.service.drawn["refusals"] += 1
            is_right = error["code"] == "context_length_exceeded" and self.needed(turn) >= CONTEXT
            self.service.require(is_right, f"a turn that fits fails despite {author.remedy}", f"{label}: {error}")
            return
        thread.names.update(names.values())
        if turn:
            self.check_prompt(turn, marks_of(new), script, response, label)
            self.check_room(turn, script, response, body["stream"], label)
        self.record_response(thread, new, response)
        self.inputs[self.path[-1]] = turn

    def needed(self, turn: list[Entry]) -> int:
        """Returns the most tokens that a prompt of only the leading instructions and this turn can have."""
        frame = FRAME_TOKENS + CALL_TOKENS * any("call_id" in entry.item for entry in turn)
        return self.author.leading_tokens + sum(entry.tokens for entry in turn) + frame

    def check_prompt(self, turn: list[Entry], new: set[str], script: Script, response: dict, label: str) -> None:
        require = self.service.require
        point = self.path[-1]
        read = marks_in(script.prompt)
        known = self.engine.known_from(script.prompt)
        details = f"{label}: {script.prompt}".replace("and ", "").replace(self.author.word, "")
        has_instructions = script.prompt[0]["content"].startswith(self.author.options["instructions"] or "")
        require(has_instructions and marks_of(self.author.leading) <= read, "instructions are left out", details)
        require(marks_of(turn) <= read or self.needed(turn) >= CONTEXT, "a turn that fits is shortened", details)
        require(known <= marks_of(point.entries) | new, "the prompt has text of another history", details)
        if not is_cut_summary(response["output"][0]):
            require(marks_of(turn) <= known, "a part of the turn is silently left out", details)
            # A large turn may displace the summary, which must be back in the next short one.
            if "compaction" in self.author.remedy and self.needed(turn) < CONTEXT // 3:
                lost = sorted((point.remembered | new) - known)
                require(not lost, "a compaction silently loses text", f"{lost} in {details}")
        if sum(entry.tokens for entry in point.entries) + self.needed(turn) < CONTEXT // 3 and new == marks_of(turn):
            require(point.remembered <= known, "a short history is cut", details)

    def check_room(self, turn: list[Entry], script: Script, response: dict, is_streamed: bool, label: str) -> None:
        if response["status"] == "completed":
            lost = marks_in([script.answer, script.calls]) - marks_in(response["output"])
            return self.service.require(not lost, "a completed answer is not whole", label)
        if self.author.options["model"] == SILENT and is_streamed and not self.service.drawn["revealed contexts"]:
            # Only an answer that is cut off reveals this context, and a stream cannot be taken back.
            self.service.drawn["revealed contexts"] += 1
            return None
        calls = sum("call_id" in entry.item for entry in turn)
        reminders = REMINDER_TOKENS * (2 + calls if calls else 1)
        is_right = self.needed(turn) + reminders + script.tokens > CONTEXT
        return self.service.require(is_right, "no room is left for the answer", f"{label}: {response['usage']}")

    def record_response(self, thread: Thread, new: list[Entry], response: dict) -> None:
        output = response["output"]
        calls = tuple(item["call_id"] for item in output if item["type"] == "function_call")
        waiting = calls if new else self.path[-1].calls
        self.record(thread, new + [Entry.of(item, str(item.get("content") or item)) for item in output])
        point = self.path[-1]
        point.response = response["id"]
        point.calls = waiting
        self.service.drawn["compactions"] += sum(item["type"] == "compaction" for item in output)
        if any(map(is_cut_summary, output)):
            self.service.drawn["reported summaries"] += 1
            point.remembered = frozenset()

    def record(self, thread: Thread, entries: list[Entry]) -> None:
        last = self.path[-1]
        point = Point(thread, None, (*last.entries, *entries), (), last.remembered | marks_of(entries))
        if not thread.points:
            self.service.ledger.threads.append(thread)
        thread.points.append(point)
        self.path.append(point)


def is_cut_summary(item: dict) -> bool:
    return item["type"] == "compaction" and item.get("status") == "incomplete"
