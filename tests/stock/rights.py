"""The model of rights: under which token a call runs, and how the server must refuse it."""

import secrets
from dataclasses import dataclass, field

ROLES = ["metrics", "read", "write", "admin"]
NEEDED_ROLES = {
    "Admin.ListTenants": "admin",
    "Blocks.Stats": "admin",
    "Blocks.Put": "write",
    "Blocks.Reserve": "write",
    "Blocks.Write": "write",
    "Blocks.Commit": "write",
    "Blocks.Remove": "write",
    "Sessions.Save": "write",
}
"""The other methods that the test calls need the role `read`."""


@dataclass(eq=False)
class Token:
    tenant: str
    role: str
    state: str = "valid"
    """Or `wrong`, or `revoked`."""
    secret: str = field(default_factory=lambda: secrets.token_hex(32))

    def __str__(self) -> str:
        return f"{self.state} token {self.tenant}/{self.role}"


def refusal(token: Token | None, acts_for: str | None, method: str, owner: str | None) -> str | None:
    """Returns the code with which a call must fail, if any. `owner` is the tenant whose handle it uses."""
    if not token or token.state != "valid":
        return "UNAUTHENTICATED"
    needed = "admin" if acts_for else NEEDED_ROLES.get(method, "read")
    if ROLES.index(token.role) < ROLES.index(needed):
        return "PERMISSION_DENIED"
    if owner and owner != (acts_for or token.tenant):
        return "NOT_FOUND"
    return None


@dataclass
class Connection:
    """What a server knows of a connection. gRPC replaces connections silently, so the model keeps two bounds."""

    allows_inheriting: bool
    possibly_seen: set[Token] = field(default_factory=set)
    certainly_seen: set[Token] = field(default_factory=set)
    greeted: set[Token] = field(default_factory=set)
    inherited: Token | None = None
    """A call without a token runs under this one, or is refused."""
    possible_closures: int = 0

    def answered(self, token: Token, is_served: bool) -> None:
        # The server soon closes a connection on which it has served nothing.
        if is_served or self.certainly_seen:
            self.certainly_seen.add(token)
        if token is not self.inherited:
            self.inherited = None

    def accepted_hello(self, token: Token) -> None:
        self.greeted.add(token)
        if self.allows_inheriting and self.certainly_seen <= {token}:
            self.inherited = token

    def may_have_closed(self) -> None:
        self.certainly_seen.clear()
        self.possible_closures += 1

    def must_inherit(self, token: Token | None) -> bool:
        return self.allows_inheriting and self.possibly_seen == {token}
