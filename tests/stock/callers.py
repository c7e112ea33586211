"""A client program, which repeats calls as documented. Each of its calls is compared with the model of rights."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from testbed.sequences import Violation

from stock.journal import FOREIGN_RIGHTS, NEEDS_HELLO, NOT_MENDED, WRONG_CODE, Journal, require
from stock.libraries import Call, Channel
from stock.messages import Fields, method
from stock.rights import Connection, Token, refusal

REPEATED_CODES = {"UNAVAILABLE", "RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"}
SERVED_CODES = {"OK", "RUNNING"}
REFUSING_CODES = {"UNAUTHENTICATED", "PERMISSION_DENIED", "NOT_FOUND", "ABORTED"}
MEND_SECONDS = 45
PAUSE_SECONDS = 0.05

Disturbance = Callable[[Call], object]


class WrongRefusal(Violation):
    """The call has changed nothing, so its sequence can go on and may find something worse."""


def is_transient(call: Call) -> bool:
    """nginx resets a stream of replies whose node has died, which gRPC reports as INTERNAL."""
    return call.code in REPEATED_CODES or (call.code == "INTERNAL" and "RST_STREAM" in call.details)


def needs_hello(call: Call) -> bool:
    return call.code == "FAILED_PRECONDITION" and call.details.startswith("hello_required")


@dataclass
class Caller:
    name: str
    channel: Channel
    connection: Connection
    journal: Journal
    token: Token | None
    token_only_in_hello: bool = False
    stays_on_node: bool = True
    scheme: str = "Bearer"
    acts_for: str | None = None
    instance: str | None = None
    hello_instance: bytes = field(default_factory=lambda: os.urandom(16))

    @property
    def sent_token(self) -> Token | None:
        return None if self.token_only_in_hello else self.token

    @property
    def rights(self) -> Token | None:
        return self.sent_token or self.connection.inherited

    @property
    def tenant(self) -> str | None:
        token = self.rights or self.token
        return self.acts_for or (token and token.tenant)

    def refusal(self, name: str, owner: str | None) -> str | None:
        return refusal(self.rights, self.acts_for, name, owner)

    def start(self, name: str, requests: list[Fields]) -> Call:
        metadata = {"kvkeep-tenant": self.acts_for, "kvkeep-instance": self.instance}
        if token := self.sent_token:
            metadata["authorization"] = f"{self.scheme} {token.secret}"
            self.connection.possibly_seen.add(token)
        return self.channel.start(method(name), requests, {key: value for key, value in metadata.items() if value})

    def greet(self) -> bool:
        """Ties the connection to an instance, as the clients of releases do. Returns whether that was accepted."""
        hello = {"major": 1, "instance_id": self.hello_instance}
        if self.token_only_in_hello:
            hello["token"] = self.token.secret
        self.connection.possibly_seen.add(self.token)
        call = self._repeat("Blocks.Hello", [hello])
        self.connection.answered(self.token, is_served=call.code == "OK" and self.connection.must_inherit(self.token))
        if call.code == "ABORTED" and self.token_only_in_hello and self.connection.greeted:
            return False
        self._judge("Blocks.Hello", call, refusal(self.token, self.acts_for, "Blocks.Hello", None))
        if call.code == "OK":
            self.connection.accepted_hello(self.token)
        return call.code == "OK"

    def call(
        self, name: str, *requests: Fields, owner: str | None = None, disturb: Disturbance | None = None
    ) -> Call | None:
        """Returns the call if it is served, and None if it is rightly refused. `disturb` runs during the first attempt."""
        closures = self.connection.possible_closures
        call = self._repeat(name, list(requests), disturb)
        if needs_hello(call) and self.token_only_in_hello:
            if not self.greet():
                return None
            call = self._repeat(name, list(requests))
        if self.sent_token:
            self.connection.answered(self.sent_token, call.code in SERVED_CODES)
            # A server that was restarted during the call may have answered on the old connection.
            if self.connection.possible_closures != closures:
                self.connection.may_have_closed()
        elif self._is_rightly_denied_inheritance(call):
            return None
        self._judge(name, call, self.refusal(name, owner))
        return call if call.code in SERVED_CODES else None

    def _is_rightly_denied_inheritance(self, call: Call) -> bool:
        is_refused = call.code == "UNAUTHENTICATED" or (needs_hello(call) and self.connection.allows_inheriting)
        return is_refused and not self.connection.must_inherit(self.token)

    def _repeat(self, name: str, requests: list[Fields], disturb: Disturbance | None = None) -> Call:
        call = self._attempt(name, requests, disturb)
        if call.is_abandoned and call.code == "CANCELLED":
            call = self._attempt(name, requests)
        deadline = time.monotonic() + MEND_SECONDS
        while is_transient(call) and time.monotonic() < deadline:
            time.sleep(PAUSE_SECONDS)
            call = self._attempt(name, requests)
        return call

    def _attempt(self, name: str, requests: list[Fields], disturb: Disturbance | None = None) -> Call:
        call = self.start(name, requests)
        if disturb:
            disturb(call)
        call.finish()
        call.wait(for_reply=name == "Blocks.WatchEvents")
        # Each query of a lookup fails separately.
        if name == "Blocks.Lookup" and call.code == "OK" and (error := call.replies[0].results[0].error).kind:
            call.end("NOT_FOUND" if error.kind == "unknown_namespace" else error.kind, error.message)
        token = "only in Hello" if self.token_only_in_hello else self.token.state if self.token else "missing"
        self.journal.note(
            f"    {self.name}: {name}: {call}", f"method: {name}", f"code: {call.code}", f"token: {token}"
        )
        return call

    def _judge(self, name: str, call: Call, expected: str | None) -> None:
        details = f"{name} of {self} should end with {expected or 'OK'}, but got {call}"
        if call.code in SERVED_CODES:
            require(not expected, FOREIGN_RIGHTS, details)
        elif not expected and needs_hello(call):
            raise WrongRefusal(NEEDS_HELLO, details)
        elif not expected:
            raise (WrongRefusal if call.code in REFUSING_CODES else Violation)(NOT_MENDED, details)
        elif call.code != expected:
            raise WrongRefusal(WRONG_CODE, details)

    def __str__(self) -> str:
        traits = [
            self.token or "no token",
            self.token_only_in_hello and "only in Hello",
            self.acts_for and f"for {self.acts_for}",
            self.instance and "named instance",
        ]
        return f"{self.name} ({', '.join(str(trait) for trait in traits if trait)})"
